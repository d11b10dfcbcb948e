"""Runs the outbox's Alembic revision 0024."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0024."""

    dependencies = [("outbox_mail", "0025_remember_synced_fields")]
    operations = [build_optional_operation("0024", since="0023")]
