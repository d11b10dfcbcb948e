"""Runs the outbox's Alembic revision 0014."""

from django.db import migrations

from outbox_mail.django.upgrade import build_upgrade_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0014."""

    dependencies = [("outbox_mail", "0014_record_parameter_types")]
    operations = [build_upgrade_operation("0014", since="0013")]
