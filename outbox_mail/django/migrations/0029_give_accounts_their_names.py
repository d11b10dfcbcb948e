"""Runs the outbox's Alembic revision 0027."""

from django.db import migrations

from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0027."""

    dependencies = [("outbox_mail", "0028_route_events_in_turns")]
    operations = [build_optional_operation("0027", since="0026")]
