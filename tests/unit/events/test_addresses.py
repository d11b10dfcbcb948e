"""The IP addresses that a destination is allowed to connect to."""

import pytest

from outbox_mail.errors import ProviderError
from outbox_mail.net.ssrf import parse_allowlist

INTERNAL = [
    "0.0.0.0",
    "10.1.2.3",
    "100.64.0.1",
    "127.0.0.1",
    "169.254.1.1",
    "172.31.0.1",
    "192.168.1.1",
    "224.0.0.1",
    "255.255.255.255",
    "::",
    "::1",
    "::ffff:10.1.2.3",
    "::10.1.2.3",
    "64:ff9b::a01:203",
    "2002:a01:203::1",
    "fc00::1",
    "fe80::1%1",
    "ff0e::1",
]


@pytest.mark.parametrize("address", INTERNAL)
def test_non_public_address_is_blocked(address: str) -> None:
    with pytest.raises(ProviderError, match="allow list"):
        parse_allowlist([], "erp.example", public=True).filter_allowed([address])


@pytest.mark.parametrize("address", ["1.1.1.1", "::ffff:1.1.1.1", "64:ff9b::101:101", "2606:4700::1"])
def test_public_address_is_allowed(address: str) -> None:
    allowed = parse_allowlist([], "erp.example", public=True)
    assert allowed.filter_allowed(["10.0.0.1", address]) == [address]


def test_ipv4_network_covers_mapped_ipv6_addresses() -> None:
    allowed = parse_allowlist(["10.0.0.0/8"], "erp.example", public=True)
    addresses = ["10.1.2.3", "::ffff:10.1.2.3", "64:ff9b::a01:203"]
    assert allowed.filter_allowed([*addresses, "192.168.1.1"]) == addresses


def test_allowlisted_host_may_have_any_address() -> None:
    assert parse_allowlist(["ERP.example"], "erp.example", public=False).filter_allowed(INTERNAL) == INTERNAL


def test_public_address_requires_tls() -> None:
    allowed = parse_allowlist(["10.0.0.0/8"], "erp.example", public=False)
    assert allowed.filter_allowed(["1.1.1.1", "10.0.0.1"]) == ["10.0.0.1"]
