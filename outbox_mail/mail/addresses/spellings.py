"""Lists the ways in which an address may be stored, because SQL cannot convert between them."""

from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.addresses.canonical import canonicalize_mailbox
from outbox_mail.mail.addresses.normalize import normalize_recipient
from outbox_mail.mail.addresses.parse import parse_mailbox
from outbox_mail.outbox.write.lazy_strings import convert_to_string, is_string_like
from outbox_mail.outbox.write.text_encoding import replace_unstorable_characters


def list_spellings(field: str, value: object) -> list[str]:
    """Return the spellings of an address that differ in more than the case of their ASCII letters.

    Text that is not a valid address is its own only spelling, because it may be a customer's data. Several addresses,
    or a value of another type, raise ``InvalidRequestError``.
    """
    try:
        mailbox = parse_mailbox(canonicalize_mailbox(field, value))
    except InvalidRequestError:
        if is_string_like(value) and convert_to_string(value).count("@") <= 1:
            return [replace_unstorable_characters(convert_to_string(value))]
        raise
    local = mailbox.local_part
    spellings: dict[bytes, str] = {}
    for local_part in (local, local.lower(), local.upper(), local.capitalize(), local.title()):
        for domain in (mailbox.domain, mailbox.ascii_domain):
            address = f"{local_part}@{domain}"
            # A change of case can give another address: "ß" becomes "SS".
            if normalize_recipient(address) == normalize_recipient(mailbox.envelope):
                spellings.setdefault(address.encode().lower(), address)
    return list(spellings.values())
