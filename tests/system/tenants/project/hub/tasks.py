"""The project's tasks. None of them names an account."""

from django.core.mail import EmailMessage
from django.db import connection, transaction

from hub.celery import app
from outbox_mail import emit


@app.task
@transaction.atomic
def send_statement() -> None:
    message = EmailMessage("Statement", "Attached", to=[f"statements@{connection.schema_name}.example"])
    message.outbox_options = {"idempotency_key": "statement-1", "entity": ("statement", 1)}
    message.send()
    emit(connection, "statement.sent", {}, entity=("statement", 1), idempotency_key="statement-1")


@app.task
def count_leases() -> None:
    """A periodic task, which the scheduler must still publish for each tenant."""
