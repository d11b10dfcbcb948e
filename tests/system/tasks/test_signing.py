"""A worker signs with the configured DKIM keys and does not start with an unreadable key."""

import subprocess
from base64 import b64encode
from pathlib import Path
from typing import Any

import dkim
import psycopg
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.rsa import generate_private_key
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from outbox_mail import enqueue
from tests.support.deployment import Deployment

Connection = psycopg.Connection[Any]


def test_every_attempt_is_signed_with_both_keys(deployment: Deployment, connection: Connection, tmp_path: Path) -> None:
    rsa, ed25519 = generate_private_key(65537, 2048), Ed25519PrivateKey.generate()
    file = tmp_path / "dkim.pem"
    file.write_bytes(rsa.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    seed = b64encode(ed25519.private_bytes_raw()).decode()
    published = {
        b"r1._domainkey.shop.example.": rsa.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo),
        b"e1._domainkey.shop.example.": ed25519.public_key().public_bytes_raw(),
    }

    def dns(name: bytes, timeout: int = 5) -> bytes:
        kind = b"ed25519" if name.startswith(b"e1") else b"rsa"
        return b"v=DKIM1; k=" + kind + b"; p=" + b64encode(published[name])

    deployment.environment |= {
        "OUTBOX_MAIL_DKIM_KEYS": f"shop.example:r1:{file},shop.example:e1:base64:{seed}",
        "OUTBOX_MAIL_DEFAULT_SENDER": "Shop <orders@shop.example>",
        "OUTBOX_MAIL_DKIM_WITHOUT_KEY": "refuse",
    }
    deployment.sink.behaviour.greylist_times = 1
    enqueue(
        connection, to=["Ayşe <a@örnek.example>", "greylisted@example.com"], template="HELLO", parameters={"name": "ş"}
    )
    refused = enqueue(
        connection, to="a@example.com", sender="x@other.example", template="HELLO", parameters={"name": "x"}
    )
    deployment.start_relay()
    worker = deployment.start_worker()
    deployment.wait_until(lambda: deployment.count_by_status() == {"SENT": 1, "FAILED": 1})

    first, second = deployment.sink.accepted
    assert first.data == second.data
    assert [dkim.DKIM(first.data).verify(idx=at, dnsfunc=dns) for at in range(2)] == [True, True]
    [(code,)] = deployment.query("SELECT error_code FROM email_messages WHERE id = %s", [refused])
    assert code == "dkim_key_missing"
    assert seed not in deployment.log(worker)


def test_invalid_key_stops_worker_without_leaking(deployment: Deployment) -> None:
    key = b64encode(bytes(range(31))).decode()
    worker = deployment.start_worker(OUTBOX_MAIL_DKIM_KEYS=f"shop.example:s1:base64:{key}")
    try:
        assert worker.wait(60) != 0
    except subprocess.TimeoutExpired:
        raise AssertionError(deployment.log(worker)) from None
    log = deployment.log(worker)
    assert "OUTBOX_MAIL_DKIM_KEYS: shop.example:s1" in log
    assert key not in log
