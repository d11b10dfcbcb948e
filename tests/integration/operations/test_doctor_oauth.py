"""``doctor`` and ``send-test`` check OAuth credentials without disturbing the workers' tokens."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from outbox_mail.net import oauth_store
from outbox_mail.operations.doctor import Severity
from outbox_mail.operations.doctor.configuration import check_provider
from outbox_mail.operations.doctor.events import check_destinations
from outbox_mail.settings import Settings, load_settings
from outbox_mail.testing.apis.oauth import TokenApi
from outbox_mail.testing.apis.server import ApiServer
from outbox_mail.testing.sink import Sink, SinkBehaviour
from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url


@pytest.fixture
def endpoint() -> Iterator[ApiServer]:
    with ApiServer(TokenApi()) as server:
        yield server


def build_settings(database_url: str, **values: Any) -> Settings:
    return load_settings(database_url=build_role_url("worker", database_url), **values)


def build_smtp_url(endpoint: ApiServer, port: int, service: str = "generic") -> str:
    return (
        f"smtp://shop%40example.com@127.0.0.1:{port}?tls=none&oauth={service}&scope=mail&token_url={endpoint.url}"
        f"&client_id={endpoint.api.client_id}&client_secret={endpoint.api.key}"
    )


@pytest.mark.parametrize("kind", ["graph", "smtp"])
def test_expired_microsoft_secret_is_reported_despite_a_stored_token(
    kind: str, endpoint: ApiServer, database_url: str
) -> None:
    graph = (
        f"msgraph://shop%40example.com@?api={endpoint.url}&token_url={endpoint.url}"
        f"&client_id={endpoint.api.client_id}&client_secret={endpoint.api.key}"
    )
    url = graph if kind == "graph" else build_smtp_url(endpoint, 1, "microsoft")
    settings = build_settings(database_url, provider_url=url)
    assert [check.level for check in check_provider(settings)] == [Severity.OK, Severity.OK]
    assert len(endpoint.api.forms) == 1

    endpoint.api.key = "the secret has expired"
    _, token = check_provider(settings)

    assert token.name == "access token"
    assert token.level == Severity.PROBLEM
    assert "invalid_client" in token.found


@pytest.mark.parametrize("target", ["secrets = []", 'call = "operator:add"', 'secrets = []\nupcasts = "json"'])
def test_destination_token_is_requested_once_and_not_in_a_dry_run(
    target: str, endpoint: ApiServer, database_url: str, tmp_path: Path
) -> None:
    secret, file = tmp_path / "secret", tmp_path / "destinations.toml"
    secret.write_text(endpoint.api.key)
    file.write_text(
        f'[destinations.erp]\nurl = "{endpoint.url}"\nallow = ["127.0.0.1"]\nevents = "*"\n{target}\n'
        f'[destinations.erp.oauth]\ntoken_url = "{endpoint.url}"\nclient_id = "{endpoint.api.client_id}"\n'
        f'client_secret_file = "{secret}"\nscope = "orders"\n'
    )
    check_destinations(build_settings(database_url, destinations=str(file), dry_run=True))
    assert endpoint.seen == []

    settings = build_settings(database_url, destinations=str(file))
    found = [check_destinations(settings)[1].found for _ in range(2)]
    assert found == ["obtained for erp", "the stored token for erp has not expired"]
    assert len(endpoint.seen) == 1

    secret.write_text("mistyped")
    assert check_destinations(settings)[1].level is Severity.PROBLEM


def test_no_token_is_used_up_without_cryptography(
    endpoint: ApiServer, database_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(oauth_store, "find_spec", lambda _: None)

    _, token = check_provider(build_settings(database_url, provider_url=build_smtp_url(endpoint, 1)))

    assert token.level == Severity.WARNING
    assert len(endpoint.api.given) == 0
    assert "cryptography" in token.found


def test_send_test_uses_the_stored_token(endpoint: ApiServer, database_url: str, hello: Path) -> None:
    api = endpoint.api
    api.rotates = api.refuses_early = True
    with Sink(SinkBehaviour(knows_token=api.is_valid_token, mechanisms=("XOAUTH2",))) as sink:
        url = f"{build_smtp_url(endpoint, sink.port)}&refresh_token={api.refresh_token}"
        check_provider(build_settings(database_url, provider_url=url))
        worker, producer = (
            InProcessRunner(
                OUTBOX_MAIL_DATABASE_URL=build_role_url(role, database_url),
                OUTBOX_MAIL_PROVIDER_URL=url,
                OUTBOX_MAIL_TEMPLATES=str(hello),
            )("send-test", "HELLO", "--to", "ada@example.com", "--parameters", '{"name": "Ada"}')
            for role in ("worker", "producer")
        )

    assert "accepted the email" in worker.out
    assert "outbox_worker" in producer.out
    assert len(sink.accepted) == 1
    assert len(api.forms) == 1
