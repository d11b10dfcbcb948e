"""What a message is found by: its addresses, the words in them and in the names beside them, domains, its template."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from outbox_mail.constants import MAX_RECIPIENTS
from outbox_mail.mail.addresses import MailboxError, parse_mailbox

ADDRESS: Final = r"""btrim(coalesce(substring(t FROM '<("[^"]*"@[^<>]*|[^<"]*)>[ \t]*$'), t), E' \t')"""
"""SQL: the address of the mailbox ``t``, as it was written."""

_MOST_CHARS: Final = 600
"""Of one word: an index holds no longer ones."""

_MOST_BYTES: Final = 250_000
"""Of all recipients. Beyond that, only some are known, and of each its end, which has the address: a ``tsvector`` holds
1 MB, and one row that has more would end the search for all."""

# The C locale first: in the database's own, which may be Turkish, the small letter of I may be no i. But the C locale
# knows no letters outside ASCII.
WORDS: Final = rf"""array_to_tsvector(array_remove(ARRAY(
    SELECT left(unnest(
        regexp_split_to_array(lower(before COLLATE "default") COLLATE "C", '[\x01-/:-@[-`{{-\x7f]+')
        || ARRAY[address, lower(address COLLATE "default") COLLATE "C", '@' || split_part(address, '@', -1)]
    ), {_MOST_CHARS})
    FROM (SELECT split_part(lower(t COLLATE "C"), '@', 1) AS before, lower({ADDRESS} COLLATE "C") AS address
        FROM (SELECT m."to" || m.cc || m.bcc AS everybody OFFSET 0) r, unnest(everybody[
            1:CASE WHEN octet_length(everybody::text) > {_MOST_BYTES} THEN 50 ELSE {MAX_RECIPIENTS} END]) whole,
            right(whole, 2000) t WHERE t IS NOT NULL OFFSET 0) mailbox) || ('/' || m.template), ''))"""
"""SQL: the words of the message in row ``m``."""

_SPLIT: Final = re.compile(r"[\x00-/:-@\[-`{-\x7f]+")
_PART: Final = re.compile(r"\w[\w.+\-', ]*@?")
_DOMAIN: Final = re.compile(r"@[\w.\-]+")


def spellings(recipient: str) -> list[str]:
    """The forms in which rows may hold this address, which are all one to a mail server."""
    found = {recipient.strip()}
    with suppress(MailboxError):
        mailbox = parse_mailbox(recipient)
        found |= {f"{mailbox.local_part}@{domain}" for domain in (mailbox.domain, mailbox.ascii_domain)}
    # As bytes letters outside ASCII stay as they are, as they do in the C locale.
    return sorted({small for text in found for small in (text.lower(), text.encode().lower().decode())})


def is_address(recipient: str) -> bool:
    """Whether it is meant as a whole address, and not as a domain (``@example.com``) or a part (``ada``)."""
    text = recipient.strip()
    return _PART.fullmatch(text) is None and _DOMAIN.fullmatch(text) is None


def query(recipients: Sequence[str], template: str | None = None) -> str:
    """What ``words`` must match, as PostgreSQL's ``tsquery``: any of the recipients, and the template."""
    wanted = [_quoted(f"/{template}")] if template is not None else []
    if recipients:
        wanted.append(f"({' | '.join(map(_of_recipient, recipients))})")
    return " & ".join(wanted)


def _of_recipient(recipient: str) -> str:
    text = recipient.strip().lower()
    if is_address(recipient):
        return _any(spellings(recipient))
    if text.startswith("@"):
        # A domain in letters of its own, and as DNS has it.
        return _any(sorted({f"@{form.rpartition('@')[2]}" for form in spellings(f"x{text}")}))
    words = [f"{_quoted(word)}:*" for word in _SPLIT.split(text) if word]
    # Or it is how a domain begins.
    return f"({' & '.join(words)} | {_quoted('@' + text)}:*)" if words else _quoted(text)


def _any(words: list[str]) -> str:
    return f"({' | '.join(map(_quoted, words))})"


def _quoted(word: str) -> str:
    doubled = word[:_MOST_CHARS].replace("\\", "\\\\").replace("'", "''")
    return f"'{doubled}'"
