"""Adds models for the tables that ``flush`` empties, and recreates dropped tables. It has no Alembic revision."""

from django.db import migrations, models

from outbox_mail.django.models import OutboxManager
from outbox_mail.django.upgrade import build_recreate_operation

_MODELS = [
    ("OutboxArchivedMessage", "email_messages_archive", "id", models.UUIDField),
    ("OutboxSearchEntry", "email_search", "message_id", models.UUIDField),
    ("OutboxSearchProgress", "email_search_progress", "id", models.SmallIntegerField),
    ("OutboxFeedback", "email_feedback", "id", models.UUIDField),
    ("OutboxSuppression", "email_suppressions", "address", models.TextField),
    ("OutboxRetentionProgress", "email_template_retention", "template", models.TextField),
    ("OutboxHold", "outbox_holds", "id", models.BigIntegerField),
    ("OutboxArchivedEventDelivery", "outbox_event_deliveries_archive", "id", models.UUIDField),
    ("OutboxEventEntity", "outbox_event_entities", "entity_id", models.TextField),
    ("OutboxRemoteId", "outbox_event_remote_ids", "entity_id", models.TextField),
    ("OutboxEventRoute", "outbox_event_routes", "id", models.BigIntegerField),
    ("OutboxEventHold", "outbox_event_holds", "id", models.BigIntegerField),
    ("OutboxProviderRecord", "outbox_provider_records", "provider", models.TextField),
    ("OutboxMinuteStatistics", "outbox_minutes", "at", models.DateTimeField),
    ("OutboxAuditLogEntry", "outbox_journal", "id", models.BigIntegerField),
]


class Migration(migrations.Migration):
    """Update Django's model state, and recreate any table that a migration test has dropped."""

    dependencies = [("outbox_mail", "0016_describe_the_schema")]
    operations = [
        build_recreate_operation(),
        # The tables already exist, so only update Django's model state.
        migrations.SeparateDatabaseAndState(
            state_operations=[
                migrations.CreateModel(
                    name=name,
                    fields=[(key, field_class(primary_key=True, serialize=False))],
                    options={
                        "db_table": table,
                        "base_manager_name": "_fixture_manager",
                        "default_permissions": (),
                        # This stops migrate from creating content types, which would shift the ids that fixtures
                        # contain. The real models lack the option, because flush would then skip their tables.
                        "auto_created": True,
                    },
                    managers=[("_fixture_manager", models.Manager()), ("objects", OutboxManager())],
                )
                for name, table, key, field_class in _MODELS
            ]
        ),
    ]
