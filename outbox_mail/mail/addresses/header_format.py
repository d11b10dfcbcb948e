"""Format a list of mailboxes as an address header."""

from collections.abc import Sequence

from outbox_mail.mail.addresses.mailbox import Mailbox
from outbox_mail.mail.headers.encoded_words import encode_words, fold_header


def format_address_header(name: str, mailboxes: Sequence[Mailbox], *, downgrade: bool = False) -> str:
    """Format an address header such as To or Cc, wrapping long lines.

    If ``downgrade`` is true, addresses with non-ASCII characters before the @ are encoded as ASCII (RFC 6857 §3).
    """
    tokens: list[str] = []
    column = len(name) + 2
    for mailbox in mailboxes:
        if downgrade and mailbox.needs_smtputf8:
            tokens += [*encode_words(str(mailbox), column), ":;"]
        else:
            tokens += mailbox.tokenize_header(column)
        tokens[-1] += ","
        column = 1
    tokens[-1] = tokens[-1][:-1]
    return fold_header(name, tokens)
