"""Runs the outbox's Alembic revision 0016."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0016."""

    dependencies = [("outbox_mail", "0017_flush_and_recreate_tables")]
    operations = [build_optional_operation("0016", since="0015")]
