"""Rotate an expired OAuth 2 client secret without restarting or logging it."""

from pathlib import Path

import psycopg

from outbox_mail import enqueue_many
from outbox_mail.testing.apis.oauth import TokenApi
from outbox_mail.testing.apis.server import ApiServer
from tests.support.deployment import Deployment

MAILS = 20


def ask_for(deployment: Deployment, count: int) -> None:
    with psycopg.connect(deployment.database_url) as connection:
        mails = [{"to": f"r{n}@example.com", "template": "HELLO", "parameters": {"name": n}} for n in range(count)]
        enqueue_many(connection, mails)


def test_email_waits_for_rotated_secret_without_logging_it(deployment: Deployment, tmp_path: Path) -> None:
    api = TokenApi()
    secret = tmp_path / "client-secret"
    secret.write_text("expired-secret")
    deployment.sink.behaviour.knows_token = api.is_valid_token
    deployment.sink.behaviour.mechanisms = ("LOGIN", "XOAUTH2")
    with ApiServer(api) as endpoint:
        deployment.environment["OUTBOX_MAIL_PROVIDER_URL"] = (
            f"smtp://shop%40example.com@127.0.0.1:{deployment.sink.port}?tls=none&oauth=microsoft&tenant=example.com"
            f"&token_url={endpoint.url}&client_id={api.client_id}&client_secret_file={secret}"
        )
        deployment.start_relay()
        deployment.start_worker()
        ask_for(deployment, MAILS)
        held = "SELECT error_code FROM outbox_holds WHERE error_class = 'operator' AND until IS NULL"
        deployment.wait_until(lambda: deployment.query(held) == [("oauth_refused",)])
        assert deployment.count_by_status().keys() <= {"PENDING", "SENDING"}

        secret.write_text(api.key)
        deployment.wait_until(deployment.all_sent(MAILS))
        deployment.end()

    assert deployment.query("SELECT DISTINCT attempt_count FROM email_messages") == [(0,)]
    assert deployment.build_delivery_report().copies == 0
    assert deployment.sink.violations == []
    shown = "".join(deployment.log(child) for child in deployment.children)
    shown += str(deployment.query("SELECT * FROM outbox_holds")) + str(deployment.query("SELECT * FROM email_attempts"))
    assert "oauth_refused" in shown
    assert deployment.query("SELECT count(ciphertext) FROM outbox_oauth_tokens") == [(1,)]
    assert [hidden for hidden in ("expired-secret", api.key, *api.given) if hidden in shown] == []
