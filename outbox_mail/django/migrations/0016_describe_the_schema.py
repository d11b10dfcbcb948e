"""Runs the outbox's Alembic revision 0015."""

from django.db import migrations

from outbox_mail.django.upgrade import build_upgrade_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0015."""

    dependencies = [("outbox_mail", "0015_wait_for_related_entities")]
    operations = [build_upgrade_operation("0015", since="0014")]
