"""Define the terms by which an email can be found, and build search queries for them.

The terms are the recipient addresses and domains, the words in addresses and display names, and the template name.
Words that are not ASCII are stored both as written and folded, which means without case and accents.
The search index also stores a digest of the provider's message id.
"""

import hashlib
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from outbox_mail.constants import MAX_RECIPIENTS
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.search.folding import build_fold_name_sql, fold_name, list_stored_spellings
from outbox_mail.mail.search.subject_terms import build_subject_tsquery

UNINDEXED_SEARCH_LIMIT: Final = 20_000
"""The number of recent emails that a search can find before they are indexed."""
LATE_SECONDS: Final = 300.0
"""The time that the indexer looks back for rows from slow transactions. A full scan finds later commits."""

ADDRESS_SQL: Final = r"""btrim(coalesce(substring(t FROM '<("[^"]*"@[^<>]*|[^<"]*)>[ \t]*$'), t), E' \t')"""
"""SQL that extracts the address from the mailbox ``t``, without normalizing it."""

_MAX_TERM_CHARS: Final = 600
"""The maximum length of a term, limited by the size of an index entry."""

_MAX_BYTES: Final = 250_000
"""The maximum total size of the recipients indexed for one message.

Above this size, only some recipients are indexed, and their display names may be truncated. A ``tsvector`` is
limited to 1 MB, and one oversized row would break search for all messages.
"""

_MAX_FOLDED_BYTES: Final = 50_000
"""The maximum total size of the recipients whose names are folded. Folding can make a text eleven times as long."""

_SEPARATORS: Final = r"[\x01-/:-@[-`{-\x7f]+"
# A control character cannot be part of an address or a word.
FOLDED_TERM_SQL: Final = "chr(1)"
"""SQL for the term that marks an index entry whose names have been folded."""
NEEDS_FOLDING_SQL: Final = f"""CASE WHEN NOT s.words @@ quote_literal({FOLDED_TERM_SQL})::tsquery
    THEN octet_length(s.words::text) > length(s.words::text) ELSE false END"""
"""SQL that tests whether the index entry ``s`` has non-ASCII terms that may lack their folded form."""

# Lowercase in the C locale first, because a Turkish database locale would not map I to i. The default locale then
# handles the non-ASCII letters.
TERMS_SQL: Final = rf"""array_to_tsvector(array_remove(ARRAY(
    SELECT left(unnest(
        regexp_split_to_array(lower(before COLLATE "default") COLLATE "C", '{_SEPARATORS}')
        || CASE WHEN is_foldable THEN array_append(
            regexp_split_to_array({build_fold_name_sql("before")} COLLATE "C", '{_SEPARATORS}'), {FOLDED_TERM_SQL}) END
        || ARRAY[address, lower(address COLLATE "default") COLLATE "C", '@' || split_part(address, '@', -1)]
    ), {_MAX_TERM_CHARS})
    FROM (SELECT split_part(lower(t COLLATE "C"), '@', 1) AS before, lower({ADDRESS_SQL} COLLATE "C") AS address,
            octet_length(t) > length(t) AND size <= {_MAX_FOLDED_BYTES}
                AND getdatabaseencoding() = 'UTF8' AS is_foldable
        FROM (SELECT everybody, octet_length(everybody::text) AS size
            FROM (SELECT m."to" || m.cc || m.bcc AS everybody OFFSET 0) e OFFSET 0) r, unnest(everybody[
            1:CASE WHEN size > {_MAX_BYTES} THEN 50 ELSE {MAX_RECIPIENTS} END]) whole,
            right(whole, 2000) t WHERE t IS NOT NULL OFFSET 0) mailbox) || ('/' || m.template), ''))"""
"""SQL that computes the search terms of the message row ``m``."""

WORDS_MATCH_SQL: Final = f"""coalesce(
    (SELECT s.words FROM email_search s WHERE s.message_id = m.id AND NOT {NEEDS_FOLDING_SQL}), {TERMS_SQL})
    @@ %(words)s::tsquery"""
"""SQL that tests whether the message row ``m``, indexed or not, matches the ``words`` parameter."""

PROVIDER_ID_SQL: Final = "btrim(m.provider_message_id, '<> ')"
"""SQL for the provider's id of the message row ``m``, without the angle brackets that some providers add."""

_DIGEST_CHARS: Final = 16
# A digest keeps the index small, and keeps out any address that a provider's id contains.
_DIGEST_SQL: Final = f"left(encode(sha256(convert_to({PROVIDER_ID_SQL}, 'UTF8')), 'hex'), {_DIGEST_CHARS})"

PROVIDER_ID_TSQUERY_SQL: Final = f"quote_literal(' ' || {_DIGEST_SQL})::tsquery"
"""SQL for a ``tsquery`` that matches the index entries with the same provider id as the row ``m``."""

# The leading space sets the term apart from addresses and words, which never start with one.
INDEXED_TERMS_SQL: Final = f"""{TERMS_SQL} || array_to_tsvector(array_remove(
    ARRAY[' ' || coalesce({_DIGEST_SQL}, CASE WHEN m.sent_at IS NOT NULL THEN '' END)], NULL))"""
"""SQL that computes the index entry of the message row ``m``. A sent email always has a provider id term.

The subject is left out, because only Python can render it. If erasure changes an email's content, the next full
scan adds the subject that the email then has.
"""

ANY_PROVIDER_ID_QUERY: Final = "' ':*"
"""A ``tsquery`` that matches the index entries that have a provider id term."""

_SPLIT: Final = re.compile(r"[\x00-/:-@\[-`{-\x7f]+")
# As in the index, every non-ASCII character is part of a word. \w alone lacks vowel signs, joiners and emoji.
_LETTERS: Final = r"\w\x80-\U0010ffff"
_PART: Final = re.compile(rf"[{_LETTERS}][{_LETTERS}.+\-', ]*@?")
_DOMAIN: Final = re.compile(rf"@[{_LETTERS}.\-]+")


def list_address_variants(recipient: str) -> list[str]:
    """Return the lowercase spellings under which an address may be stored, with Unicode and punycode domains."""
    found = {recipient.strip()}
    with suppress(MailboxError):
        mailbox = parse_mailbox(recipient)
        found |= {f"{mailbox.local_part}@{domain}" for domain in (mailbox.domain, mailbox.ascii_domain)}
    # bytes.lower() leaves non-ASCII letters unchanged, like the C locale.
    return sorted({lowercase for text in found for lowercase in (text.lower(), text.encode().lower().decode())})


def is_full_address(recipient: str) -> bool:
    """Return whether a search term is a full address, not a domain (``@example.com``) or a fragment (``ada``)."""
    text = recipient.strip()
    return _PART.fullmatch(text) is None and _DOMAIN.fullmatch(text) is None


def build_tsquery(recipients: Sequence[str], template: str | None = None, subject: str | None = None) -> str:
    """Build a ``tsquery`` for the ``words`` column that matches the template, the subject and any of the recipients."""
    names = MAIL.list_covered_kinds(template) if template is not None else []
    clauses = [_join_terms_with_or([f"/{name}" for name in names])] if names else []
    if recipients:
        clauses.append(f"({' | '.join(map(_build_recipient_query, recipients))})")
    if subject is not None:
        clauses.append(build_subject_tsquery(subject))
    return " & ".join(clauses)


def build_whole_name_tsquery(text: str) -> str:
    """Build a ``tsquery`` that matches every word of a name exactly, or return "" unless it has several words."""
    words = [word for word in _SPLIT.split(text.lower()) if word]
    if len(words) < 2:
        return ""
    return " & ".join(map(_quote_tsquery_term, words))


def normalize_provider_id(text: str) -> str:
    """Return a provider's message id in the form that ``PROVIDER_ID_SQL`` gives."""
    return text.strip("<> ")


def build_provider_id_tsquery(text: str) -> str:
    """Build a ``tsquery`` for the ``words`` column that matches exactly this provider message id."""
    digest = hashlib.sha256(normalize_provider_id(text).encode()).hexdigest()
    return _quote_tsquery_term(f" {digest[:_DIGEST_CHARS]}")


def _build_recipient_query(recipient: str) -> str:
    text = recipient.strip().lower()
    if is_full_address(recipient):
        return _join_terms_with_or(list_address_variants(recipient))
    if text.startswith("@"):
        # Match both the Unicode and punycode forms of the domain.
        return _join_terms_with_or(
            sorted({f"@{form.rpartition('@')[2]}" for form in list_address_variants(f"x{text}")})
        )
    words = [_build_prefix_query(_list_lowercase_spellings(word)) for word in _SPLIT.split(recipient.strip()) if word]
    if not words:
        return _quote_tsquery_term(text)
    # The fragment may also be the start of a domain.
    alternatives = [" & ".join(words), f"{_quote_tsquery_term('@' + text)}:*"]
    if not recipient.isascii():
        folded_words = [word for word in _SPLIT.split(fold_name(recipient)) if word]
        alternatives.append(" & ".join(_build_prefix_query(list_stored_spellings(word)) for word in folded_words))
    return f"({' | '.join(filter(None, alternatives))})"


def _list_lowercase_spellings(word: str) -> set[str]:
    """Return the ways in which a database's locale may lowercase ``word``."""
    # ICU lowercases as Python does. libc maps one letter at a time, which differs for İ and a final Σ.
    return {word.lower(), "".join(letter.lower()[0] for letter in word)}


def _build_prefix_query(spellings: set[str]) -> str:
    """Build a ``tsquery`` for the words that start with any of the spellings."""
    prefixes = [f"{_quote_tsquery_term(spelling)}:*" for spelling in sorted(spellings)]
    return f"({' | '.join(prefixes)})"


def _join_terms_with_or(words: list[str]) -> str:
    return f"({' | '.join(map(_quote_tsquery_term, words))})"


def _quote_tsquery_term(word: str) -> str:
    escaped = word[:_MAX_TERM_CHARS].replace("\\", "\\\\").replace("'", "''")
    return f"'{escaped}'"
