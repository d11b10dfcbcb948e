"""Runs the outbox's Alembic revision 0022."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0022."""

    dependencies = [("outbox_mail", "0023_index_lanes_and_waits")]
    operations = [build_optional_operation("0022", since="0021")]
