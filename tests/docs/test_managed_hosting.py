"""The URLs on the managed hosting page are accepted with their TLS options. Nothing connects to them."""

import re
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from outbox_mail.config.broker_url import parse_broker_url
from outbox_mail.settings import load_settings


def test_database_urls_are_valid(root: Path) -> None:
    urls = re.findall(r"`(postgresql://[^`]+)`", (root / "docs/how-to/use-managed-hosting.md").read_text())

    assert urls
    for url in urls:
        options = conninfo_to_dict(load_settings(database_url=url).database_url.get_secret_value())
        assert options["sslmode"] == "verify-full" or options["host"] == "127.0.0.1"


def test_redis_urls_set_their_tls_options(root: Path) -> None:
    urls = re.findall(r"`(rediss://[^`]+)`", (root / "docs/how-to/use-managed-hosting.md").read_text())

    private, self_signed = map(parse_broker_url, urls)

    assert private.tls_options["ssl_ca_certs"] == "/certs/redis-ca.pem"
    assert private.tls_options["ssl_cert_reqs"] == "required"
    assert self_signed.tls_options["ssl_cert_reqs"] == "none"
