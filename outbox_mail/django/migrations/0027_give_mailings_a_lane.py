"""Runs the outbox's Alembic revision 0025."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0025."""

    dependencies = [("outbox_mail", "0026_keep_sent_keys_by_default")]
    operations = [build_optional_operation("0025", since="0024")]
