"""The form in which addresses are compared and stored as keys."""

from contextlib import suppress
from unicodedata import normalize

lazy import idna


def normalize_recipient(address: str) -> str:
    """Return the form in which feedback and suppressions store an address: lowercase, with an ASCII domain.

    A display name is removed. An invalid address is not rejected, because providers also report on those.
    """
    address = address.strip()
    if address.endswith(">"):
        address = address[:-1].rpartition("<")[2].strip()
    if address.isascii():
        return address.lower()
    local, separator, domain = normalize("NFC", address).rpartition("@")
    with suppress(UnicodeError):
        domain = idna.encode(domain, uts46=True).decode() if separator else domain
    return f"{local}{separator}{domain}".lower()
