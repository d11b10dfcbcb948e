"""Runs the outbox's Alembic revision 0030."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0030."""

    dependencies = [("outbox_mail", "0031_find_emails_by_recipient")]
    operations = [build_optional_operation("0030", since="0029")]
