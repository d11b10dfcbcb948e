"""Runs the outbox's Alembic revision 0023."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0023."""

    dependencies = [("outbox_mail", "0024_keep_each_recipients_order")]
    operations = [build_optional_operation("0023", since="0022")]
