"""Runs the outbox's Alembic revision 0031."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0031."""

    dependencies = [("outbox_mail", "0032_index_sync_deliveries")]
    operations = [build_optional_operation("0031", since="0030")]
