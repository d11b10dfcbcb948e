"""Django models for the outbox tables, with only the columns needed for display.

All models but ``Message`` exist only so that ``manage.py flush`` and ``TransactionTestCase`` empty their tables. Where
a table's primary key has several columns, the model declares one of them.

These tables have no model, because they must survive a flush:

- the version table, and ``outbox_turns``, which is always empty;
- stored templates and their snapshots, which are deployed like code and say nothing about recipients;
- OAuth tokens, because a rotated refresh token may have no other copy;
- the files that await deletion, which would otherwise stay in their store;
- the heartbeats and the relays' state, which describe processes that may still be running.
"""

from typing import Any

from django.db import models

from outbox_mail.django.database import get_outbox_alias


class OutboxManager(models.Manager):
    """A manager that reads from the outbox database, without the need for a database router."""

    use_in_migrations = True

    def get_queryset(self) -> Any:
        """Return all rows."""
        return super().get_queryset().using(self._db or get_outbox_alias())


class FixtureManager(OutboxManager):
    """The manager that Django uses internally, which excludes outbox rows from fixtures.

    A fixture would be incomplete, because the models define only some of the tables' columns.
    """

    use_in_migrations = False

    def using(self, _alias: str) -> Any:
        """Return no rows. ``dumpdata`` and the test runner call this for each database that they serialize."""
        # A router's allow_migrate() would also do this, but would stop Django from flushing the tables.
        return self.none()


class OutboxModel(models.Model):
    """The base class of the outbox models."""

    _fixture_manager = FixtureManager()
    objects = OutboxManager()

    class Meta:
        abstract = True
        base_manager_name = "_fixture_manager"


class Message(OutboxModel):
    """An email. Create one with ``enqueue`` or Django's email functions, never through this model."""

    id = models.UUIDField(primary_key=True)
    status = models.TextField()
    template = models.TextField()
    # An array column, read as a list. ArrayField would require django.contrib.postgres.
    to = models.TextField()
    priority = models.SmallIntegerField()
    created_at = models.DateTimeField()
    due_at = models.DateTimeField()
    sent_at = models.DateTimeField(null=True)
    failed_at = models.DateTimeField(null=True)
    attempt_count = models.SmallIntegerField()
    error_code = models.TextField(null=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_messages"
        default_permissions = ("view", "change")

    def __str__(self) -> str:
        return str(self.id)


class Attempt(OutboxModel):
    """A failed attempt to send an email."""

    class Meta(OutboxModel.Meta):
        db_table = "email_attempts"
        default_permissions = ()


class Event(OutboxModel):
    """An integration event."""

    id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_events"
        default_permissions = ()


class EventDelivery(OutboxModel):
    """The delivery of an event to one destination."""

    id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_deliveries"
        default_permissions = ()


class EventAttempt(OutboxModel):
    """A failed attempt to deliver an event."""

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_attempts"
        default_permissions = ()


class InboxEntry(OutboxModel):
    """An event that a consumer has processed."""

    event_id = models.TextField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_inbox"
        default_permissions = ()


# The prefix keeps a project's own model, such as Feedback, unique among content types and in the shell's imports.
class OutboxArchivedMessage(OutboxModel):
    """An email that retention has archived."""

    id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_messages_archive"
        default_permissions = ()


class OutboxAttachment(OutboxModel):
    """An attached file that is stored in the database."""

    id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_outbox_files"
        default_permissions = ()


class OutboxSearchEntry(OutboxModel):
    """The words by which an email can be found, including its recipients."""

    message_id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_search"
        default_permissions = ()


class OutboxSearchProgress(OutboxModel):
    """The position up to which emails have been added to the search index."""

    id = models.SmallIntegerField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_search_progress"
        default_permissions = ()


class OutboxFeedback(OutboxModel):
    """A delivery notification, such as a bounce."""

    id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_feedback"
        default_permissions = ()


class OutboxSuppression(OutboxModel):
    """An address that receives no email."""

    address = models.TextField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_suppressions"
        default_permissions = ()


class OutboxSubscription(OutboxModel):
    """A person's unsubscribe link and choice for one category."""

    token = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_subscriptions"
        default_permissions = ()


class OutboxRetentionProgress(OutboxModel):
    """The position up to which a template's retention period has been applied."""

    template = models.TextField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "email_template_retention"
        default_permissions = ()


class OutboxHold(OutboxModel):
    """A pause, or another reason why emails wait."""

    id = models.BigIntegerField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_holds"
        default_permissions = ()


class OutboxArchivedEventDelivery(OutboxModel):
    """A delivery that retention has archived."""

    id = models.UUIDField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_deliveries_archive"
        default_permissions = ()


class OutboxEventEntity(OutboxModel):
    """The last sequence number of an entity's events."""

    entity_id = models.TextField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_entities"
        default_permissions = ()


class OutboxRemoteId(OutboxModel):
    """The id that a destination has assigned to an entity."""

    entity_id = models.TextField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_remote_ids"
        default_permissions = ()


class OutboxSyncChange(OutboxModel):
    """A change that a trigger has recorded for a ``Sync``."""

    id = models.BigIntegerField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_sync_changes"
        default_permissions = ()


class OutboxEventRoute(OutboxModel):
    """A destination's subscription to events. Running processes register their routes again."""

    id = models.BigIntegerField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_routes"
        default_permissions = ()


class OutboxEventHold(OutboxModel):
    """A pause, or another reason why deliveries of events wait."""

    id = models.BigIntegerField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_event_holds"
        default_permissions = ()


class OutboxProviderRecord(OutboxModel):
    """The recent results of a provider or destination."""

    provider = models.TextField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_provider_records"
        default_permissions = ()


class OutboxMinuteStatistics(OutboxModel):
    """The deliveries of one minute."""

    at = models.DateTimeField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_minutes"
        default_permissions = ()


class OutboxAuditLogEntry(OutboxModel):
    """An action of an operator."""

    id = models.BigIntegerField(primary_key=True)

    class Meta(OutboxModel.Meta):
        db_table = "outbox_journal"
        default_permissions = ()
