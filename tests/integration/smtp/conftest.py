"""Certificates and sinks for the SMTP tests."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trustme

from outbox_mail.mail.providers.base import Provider
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.testing.sink import Sink, SinkBehaviour


@pytest.fixture(scope="session")
def authority() -> trustme.CA:
    """The certificate authority that signs the server certificates."""
    return trustme.CA()


@pytest.fixture(scope="session")
def ca_file(authority: trustme.CA, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of the CA certificate."""
    path = tmp_path_factory.mktemp("authority") / "ca.pem"
    authority.cert_pem.write_to_path(str(path))
    return path


@pytest.fixture(scope="session")
def server_tls(authority: trustme.CA) -> ssl.SSLContext:
    """A server's context with a certificate for localhost."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("localhost").configure_cert(context)
    return context


@pytest.fixture
def behaviour() -> SinkBehaviour:
    """The sink's behaviour, which a test can modify."""
    return SinkBehaviour()


@pytest.fixture
def sink(behaviour: SinkBehaviour) -> Iterator[Sink]:
    """An SMTP sink that fails the test if the client violates the protocol."""
    with Sink(behaviour) as sink:
        yield sink
    assert sink.violations == []


@pytest.fixture
def connect() -> Iterator[Callable[[str], Provider]]:
    """A factory for providers that are closed after the test.

    Unless the URL sets ``keep_seconds``, their idle connections survive a stall of the machine.
    """
    made: list[Provider] = []

    def make(url: str) -> Provider:
        if "keep_seconds=" not in url:
            url += "&keep_seconds=3600" if "?" in url else "?keep_seconds=3600"
        made.append(provider_from_url(url))
        return made[-1]

    yield make
    for provider in made:
        provider.close()


@pytest.fixture
def provider(sink: Sink, connect: Callable[[str], Provider]) -> Provider:
    """An SMTP provider connected to the sink."""
    return connect(sink.url)


@pytest.fixture(params=["pipelined", "step by step"])
def smtp_provider(request: pytest.FixtureRequest, sink: Sink, connect: Callable[[str], Provider]) -> Provider:
    """The provider, once with PIPELINING and once without."""
    return connect(f"{sink.url}&pipelining={request.param == 'pipelined'}")
