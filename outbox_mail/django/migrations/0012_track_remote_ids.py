"""Runs the outbox's Alembic revision 0011."""

from django.db import migrations

from outbox_mail.django.upgrade import build_upgrade_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0011."""

    dependencies = [("outbox_mail", "0011_store_feedback")]
    operations = [build_upgrade_operation("0011", since="0010")]
