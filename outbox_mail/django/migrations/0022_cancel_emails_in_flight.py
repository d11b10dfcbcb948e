"""Runs the outbox's Alembic revision 0020."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0020."""

    dependencies = [("outbox_mail", "0021_retry_rejected_events")]
    operations = [build_optional_operation("0020", since="0019")]
