"""Runs the outbox's Alembic revision 0021."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0021."""

    dependencies = [("outbox_mail", "0022_cancel_emails_in_flight")]
    operations = [build_optional_operation("0021", since="0020")]
