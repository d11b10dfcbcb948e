"""Runs the outbox's Alembic revision 0017."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0017."""

    dependencies = [("outbox_mail", "0018_let_applications_cancel")]
    operations = [build_optional_operation("0017", since="0016")]
