"""Runs the outbox's Alembic revision 0019."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0019."""

    dependencies = [("outbox_mail", "0020_store_attachments_and_free_keys")]
    operations = [build_optional_operation("0019", since="0018")]
