"""Prevents SSRF by restricting destinations and accounts' servers to public IP addresses and their allow list."""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from outbox_mail.errors import ConfigurationError, build_setup_error

_HOST: Final = re.compile(r"[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?")
_IPV6_ADDRESS: Final = re.compile(r"[0-9a-f]*(:[0-9a-f]*){2,7}")
_GLOBAL_UNICAST: Final = IPv6Network("2000::/3")
_NAT64: Final = IPv6Network("64:ff9b::/96")
"""The NAT64 prefix (RFC 6052). The last 32 bits of such an address are the IPv4 address that it translates to."""


@dataclass(frozen=True, slots=True)
class AddressAllowlist:
    """The IP addresses that an HTTP destination or an account's provider is allowed to connect to."""

    host: str
    networks: tuple[IPv4Network | IPv6Network, ...] = ()
    any_address: bool = False
    """Whether every IP address is allowed, which is the case if the allow list contains the host name."""
    public: bool = True

    def filter_allowed(self, addresses: Sequence[str]) -> Collection[str]:
        """Return the IP addresses that are allowed. Raises ``ProviderError`` if none of them is allowed."""
        if chosen := [address for address in addresses if self.allows(address)]:
            return chosen
        reason = "which is not public" if self.public else "which requires https://"
        raise build_setup_error(
            "http_address_refused",
            f"{self.host} resolves to {', '.join(addresses[:3])}, {reason}. If this is intended, add it to the "
            "destination's allow list",
        )

    def allows(self, text: str) -> bool:
        """Return whether an IP address is allowed."""
        address = _normalize_address(text)
        return (
            self.any_address
            or any(address in network for network in self.networks)
            or (self.public and _is_public_address(address))
        )


def parse_allowlist(
    entries: Iterable[str], host: str, *, public: bool, other_hosts: Collection[str] = ()
) -> AddressAllowlist:
    """Parse the ``allow`` setting of an HTTP destination.

    Each entry must be a network, an IP address or the destination's host name. Entries in ``other_hosts``, such as
    the host of the token URL, are ignored. Raises ``ConfigurationError`` for any other entry.
    """
    networks = []
    any_address = False
    for entry in entries:
        try:
            networks.append(ip_network(entry))
        except ValueError:
            if entry.lower() not in {host, *other_hosts}:
                raise ConfigurationError(
                    f"{entry[:80]!r} is neither a network, such as 10.0.0.0/8, nor the destination's host name, {host}."
                    " Correct or remove this allow list entry"
                    if _HOST.fullmatch(entry.lower())
                    else f"{entry[:80]!r} is not a valid network. Use the network address, such as 10.0.0.0/8"
                ) from None
            any_address = any_address or entry.lower() == host
    return AddressAllowlist(host, tuple(networks), any_address, public)


def parse_account_allowlist(allow: Sequence[str], host: str, *, public: bool = True) -> AddressAllowlist:
    """Parse the ``allow`` field of an account's settings. One list may serve all accounts, and so name other hosts."""
    entries = [allow] if isinstance(allow, str) else allow
    return parse_allowlist(entries, host, public=public, other_hosts=list_named_hosts(entries))


def list_named_hosts(entries: Iterable[str]) -> frozenset[str]:
    """Return the host names and single IP addresses in an allow list, in lowercase."""
    names = (entry.lower() for entry in entries)
    return frozenset(name for name in names if _HOST.fullmatch(name) or _IPV6_ADDRESS.fullmatch(name))


def _normalize_address(address: str) -> IPv4Address | IPv6Address:
    """Parse an IP address. An IPv4-mapped or NAT64 address is converted to the IPv4 address embedded in it."""
    parsed = ip_address(address)
    if isinstance(parsed, IPv6Address):
        return parsed.ipv4_mapped or (IPv4Address(int(parsed) % 2**32) if parsed in _NAT64 else parsed)
    return parsed


def _is_public_address(address: IPv4Address | IPv6Address) -> bool:
    if isinstance(address, IPv6Address) and (address not in _GLOBAL_UNICAST or address.sixtofour):
        return False
    return address.is_global and not address.is_multicast
