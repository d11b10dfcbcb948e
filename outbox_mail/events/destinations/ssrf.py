"""Which addresses an HTTP destination may be reached at: public ones, unless the file allows others."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

from outbox_mail.errors import ConfigurationError, ErrorClass, ProviderError, Reach

_HOST: Final = re.compile(r"[a-z0-9_]([a-z0-9_.-]*[a-z0-9_])?")
_GLOBAL_UNICAST: Final = IPv6Network("2000::/3")
_NAT64: Final = IPv6Network("64:ff9b::/96")
"""Its last 32 bits are the IPv4 address that a gateway connects to (RFC 6052)."""


@dataclass(frozen=True, slots=True)
class Allowed:
    """What the key ``allow`` says for one host."""

    host: str
    networks: tuple[IPv4Network | IPv6Network, ...] = ()
    any_address: bool = False
    """The host itself is named."""
    public: bool = True

    def choose(self, addresses: Sequence[str]) -> Collection[str]:
        """Those of the host's addresses that may be connected to. Raises ``ProviderError`` (operator) for none."""
        if chosen := [address for address in addresses if self._has(_reached(address))]:
            return chosen
        why = "which is not public" if self.public else "where only https:// goes"
        raise ProviderError(
            "http_address_refused",
            f"{self.host} leads to {', '.join(addresses[:3])}, {why}. If it is meant, allow must name it",
            error_class=ErrorClass.OPERATOR,
            reach=Reach.ALL,
        )

    def _has(self, address: IPv4Address | IPv6Address) -> bool:
        return (
            self.any_address
            or any(address in network for network in self.networks)
            or (self.public and _is_public(address))
        )


def read_allowed(entries: Iterable[str], host: str, *, public: bool) -> Allowed:
    """Networks, addresses, or the name of ``host``. Raises ``ConfigurationError`` for anything else."""
    networks = []
    any_address = False
    for entry in entries:
        try:
            networks.append(ip_network(entry))
        except ValueError:
            if entry.lower() != host:
                raise ConfigurationError(
                    f"{entry[:80]!r} is neither a network, such as 10.0.0.0/8, nor {host}"
                    if _HOST.fullmatch(entry.lower())
                    else f"{entry[:80]!r} is no network. Write it with its first address, such as 10.0.0.0/8"
                ) from None
            any_address = True
    return Allowed(host, tuple(networks), any_address, public)


def _reached(address: str) -> IPv4Address | IPv6Address:
    """Where a connection to ``address`` ends: some of IPv6 stand for one of IPv4."""
    found = ip_address(address)
    if isinstance(found, IPv6Address):
        return found.ipv4_mapped or (IPv4Address(int(found) % 2**32) if found in _NAT64 else found)
    return found


def _is_public(address: IPv4Address | IPv6Address) -> bool:
    if isinstance(address, IPv6Address) and (address not in _GLOBAL_UNICAST or address.sixtofour):
        return False
    return address.is_global and not address.is_multicast
