"""Runs the outbox's Alembic revision 0028."""

from django.db import migrations, models

from outbox_mail.django.models import OutboxManager
from outbox_mail.django.upgrade import build_optional_operation


class Migration(migrations.Migration):
    """Upgrade the outbox's tables to revision 0028, and add the model with which ``flush`` empties the new one."""

    dependencies = [("outbox_mail", "0029_give_accounts_their_names")]
    operations = [
        build_optional_operation("0028", since="0027"),
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    name="OutboxSubscription",
                    fields=[("token", models.UUIDField(primary_key=True, serialize=False))],
                    options={
                        "db_table": "email_subscriptions",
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
