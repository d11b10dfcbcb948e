"""Runs the outbox's Alembic revision 0031."""

from django.db import migrations, models

from outbox_mail.django.models import OutboxManager
from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0031, and add the model with which ``flush`` empties the new one."""

    dependencies = [("outbox_mail", "0032_index_sync_deliveries")]
    operations = [
        build_optional_operation("0031", since="0030"),
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    name="OutboxSyncChange",
                    fields=[("id", models.BigIntegerField(primary_key=True, serialize=False))],
                    options={
                        "db_table": "outbox_sync_changes",
                        "base_manager_name": "_fixture_manager",
                        "default_permissions": (),
                        # A new content type would shift the ids that fixtures contain.
                        "auto_created": True,
                    },
                    managers=[("_fixture_manager", models.Manager()), ("objects", OutboxManager())],
                )
            ]
        ),
    ]
