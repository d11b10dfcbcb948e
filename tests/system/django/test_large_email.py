"""Celery workers deliver Django email of any permitted size from the database alone."""

import random
from email import message_from_bytes

import pytest
from django.db import connections

from outbox_mail.django import EmailBackend
from tests.support.deployment import Deployment
from tests.support.django_messages import build_message
from tests.support.handles import django_connection

pytestmark = pytest.mark.release


def test_large_emails_need_no_attachment_store(deployment: Deployment, database_url: str) -> None:
    data = random.Random(0).randbytes(18_400_000)
    messages = {
        "file": build_message(attachments=[("a.pdf", data)]),
        "body": build_message(body=f"{'a' * 69}\n" * 357_000),
        "parts": build_message(attachments=[(f"{n}.bin", data[n : n + 8000]) for n in range(2000)]),
        "small": build_message(),
    }
    for subject, message in messages.items():
        message.subject = subject
    with django_connection(database_url) as connection:
        connection.set_autocommit(True)
        connections["default"] = connection
        try:
            assert EmailBackend().send_messages(list(messages.values())) == 4
        finally:
            del connections["default"]

    deployment.start_worker()
    deployment.start_relay()
    deployment.wait_until(deployment.all_sent(4))

    received = {mail["Subject"]: mail for mail in (message_from_bytes(each.data) for each in deployment.sink.accepted)}
    assert received["file"].get_payload(1).get_payload(decode=True) == data
    assert received["body"].get_payload().split() == messages["body"].body.split()
    assert [part.get_payload(decode=True) for part in received["parts"].get_payload()[1:]] == [
        content for _, content, _ in messages["parts"].attachments
    ]
    assert deployment.query("SELECT DISTINCT attempt_count FROM email_messages") == [(0,)]
    assert deployment.query("SELECT DISTINCT parameters ->> 'content' FROM email_messages") == [("(hidden)",)]
