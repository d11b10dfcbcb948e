"""What is done for the tables beside sending. Each job may run twice at once and be missed: the next run catches up."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import ConfigurationError, DatabaseUnavailableError, TemplateError, cause_of
from outbox_mail.events.destinations.config import destinations_of
from outbox_mail.events.destinations.python import retain_inboxes
from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.retention import retain_events
from outbox_mail.mail.attachments.cleanup import sweep_orphans
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.retention import keep_days_of, retain_by_template, retain_mail
from outbox_mail.mail.search.indexer import fill
from outbox_mail.mail.secrets.bulk_update import remove_sent_secrets, sensitive_manifests, take_out
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseShelf
from outbox_mail.mail.templates.sources import NONE_NEEDED, open_places
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.process_registry import FORGOTTEN_AFTER_SECONDS, providers
from outbox_mail.outbox.reaper import run_expiry, run_reaper
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.signals import Signals
from outbox_mail.outbox.stats import per_minute
from outbox_mail.outbox.status import Status
from outbox_mail.settings import Settings

_MARGIN_DAYS: Final = 1 / 24
"""What grows old enough for the archive while retention runs has been seen to."""

_log = logging.getLogger(__name__)


def _job(work: Callable[[Upkeep, Connection[Any]], None]) -> Callable[[Upkeep], None]:
    """Does ``work`` on a connection of its own. If the database is away, that is left to the next run."""

    @wraps(work)
    def run(upkeep: Upkeep) -> None:
        try:
            with upkeep.database.connection_apart() as connection:
                work(upkeep, connection)
        except DatabaseUnavailableError as error:
            _log.warning("upkeep_put_off", extra={"task": work.__name__, "error": cause_of(error)})

    return run


@dataclass(frozen=True, slots=True)
class Upkeep:
    """The jobs. ``wait`` sleeps for so many seconds, or returns True when the process is to leave."""

    settings: Settings
    database: Database
    stores: Stores
    signals: Signals
    wait: Callable[[float], bool]

    def reap(self) -> None:
        """Free the rows whose lease ran out. A locked table of one channel does not stop the other."""
        self.reap_emails()
        if self.settings.destinations:
            self.reap_deliveries()

    def _reap_outbox(self, connection: Connection[Any], outbox: Outbox) -> None:
        run_reaper(
            connection,
            outbox,
            self.signals,
            lease_seconds=self.settings.lease_seconds,
            max_reaps=self.settings.max_reaps,
            batch_size=self.settings.reap_batch_size,
            remove_secrets=self._remove_secrets if outbox is MAIL else None,
        )

    @_job
    def reap_deliveries(self, connection: Connection[Any]) -> None:
        """Reap event deliveries."""
        self._reap_outbox(connection, EVENTS)

    @_job
    def reap_emails(self, connection: Connection[Any]) -> None:
        """Reap emails, and end the expired ones that the relay leaves to workers."""
        self._reap_outbox(connection, MAIL)
        run_expiry(
            connection,
            MAIL,
            self.signals,
            batch_size=self.settings.reap_batch_size,
            remove_secrets=self._remove_secrets,
        )

    def _remove_secrets(self, connection: Connection[Any], ids: Sequence[UUID]) -> None:
        remove_sent_secrets(connection, self._templates(connection), ids)

    def retain(self) -> None:
        """Remove finished rows that are old enough, and the owned files that no row names any more."""
        self.retain_mails()
        if self.settings.destinations:
            self.retain_deliveries()

    @_job
    def retain_mails(self, connection: Connection[Any]) -> None:
        """The mails' part of it."""
        templates = self._templates(connection)
        if templates:
            self._take_out_secrets(connection, templates)
        if templates and (days := keep_days_of(templates)):
            retain_by_template(
                connection,
                days,
                self.signals,
                ages={
                    Status.SENT: self.settings.retention_sent_days,
                    Status.FAILED: self.settings.retention_failed_days,
                },
                batch_size=self.settings.retention_batch_size,
                wait=self.wait,
            )
        archives = self.settings.retention_mode == "archive"
        # Nobody looks for secrets in the archive, so what may still have some is left to the next run.
        if not archives or (templates and not self.wait(0)):
            retain_mail(
                connection,
                self.stores,
                self.signals,
                sent_days=self.settings.retention_sent_days,
                failed_days=self.settings.retention_failed_days,
                batch_size=self.settings.retention_batch_size,
                archive=archives,
                wait=self.wait,
            )
        per_minute.prune(connection)

    def _templates(self, connection: Connection[Any]) -> Templates | None:
        """None when they can't be read: what they say of their own messages is done by a later run."""
        try:
            templates = Templates(open_places(self.settings.templates, DatabaseShelf(self.database.connection)))
            templates.names()
        except (ConfigurationError, TemplateError) as error:
            # This process may lack the provider that workers have.
            if self.settings.only_events and not providers(connection, fresh_seconds=FORGOTTEN_AFTER_SECONDS):
                return Templates(open_places((NONE_NEEDED,)))
            _log.warning("templates_unreadable", extra={"error": str(error)})
            return None
        return templates

    def _take_out_secrets(self, connection: Connection[Any], templates: Templates) -> None:
        """Out of rows that FAILED for long, where secrets are encrypted, and out of what goes to the archive."""
        settings, encrypts = self.settings, bool(self.settings.parameter_keys.get_secret_value())
        archives = settings.retention_mode == "archive"
        if not (encrypts or archives):
            return
        out = partial(take_out, connection, sensitive_manifests(connection, templates), wait=self.wait)
        if encrypts:
            days = min(settings.retention_secret_days, settings.retention_failed_days)
            out(status=Status.FAILED, older_than_days=days, worthless=True)
        elif archives:
            out(status=Status.FAILED, older_than_days=settings.retention_failed_days - _MARGIN_DAYS)
        if archives:
            # Workers of version 0.1.0 leave secrets in what they have sent.
            out(status=Status.SENT, older_than_days=settings.retention_sent_days - _MARGIN_DAYS)

    @_job
    def retain_deliveries(self, connection: Connection[Any]) -> None:
        """The events' part of it, and what their consumers have seen."""
        retain_events(
            connection,
            self.signals,
            sent_days=self.settings.retention_event_sent_days,
            failed_days=self.settings.retention_event_failed_days,
            batch_size=self.settings.retention_batch_size,
            archive=self.settings.retention_mode == "archive",
            wait=self.wait,
        )

        # From the archive, events can be replayed for ever. A dry run never touches a consumer's database.
        if self.settings.retention_mode == "delete" and not self.settings.dry_run:
            retain_inboxes(
                destinations_of(self.settings).make().values(),
                sender_keeps_days=max(
                    self.settings.retention_event_sent_days, self.settings.retention_event_failed_days
                ),
                batch_size=self.settings.retention_batch_size,
                wait=self.wait,
            )

    @_job
    def sweep(self, connection: Connection[Any]) -> None:
        """Record the owned files that no row ever named, for the next retention to remove."""
        sweep_orphans(connection, self.stores, older_than_days=self.settings.retention_orphan_days, wait=self.wait)

    @_job
    def fill_search(self, connection: Connection[Any]) -> None:
        """Add the newest mails to what people search."""
        fill(connection, wait=self.wait)
