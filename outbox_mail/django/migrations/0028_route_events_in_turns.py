"""Runs the outbox's Alembic revision 0026."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0026."""

    dependencies = [("outbox_mail", "0027_give_mailings_a_lane")]
    operations = [build_optional_operation("0026", since="0025")]
