"""Runs the outbox's Alembic revision 0029."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0029."""

    dependencies = [("outbox_mail", "0030_let_people_unsubscribe")]
    operations = [build_optional_operation("0029", since="0028")]
