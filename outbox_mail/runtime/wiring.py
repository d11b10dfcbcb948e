"""Builds the parts that deliver mail from settings: the one place that knows them all."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

from outbox_mail.constants import EVENT_QUEUES, QUEUES
from outbox_mail.events.channel import EventChannel, Routes, Takers
from outbox_mail.events.concurrency import SharedSenders
from outbox_mail.events.destinations.config import destinations_of
from outbox_mail.events.destinations.dry_run import DryRunDestination
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.channel import MailChannel
from outbox_mail.mail.from_address import dkim_of, sender_domains_of, sender_of
from outbox_mail.mail.message import Message
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.capability_check import hand_over, reaches_all_recipients
from outbox_mail.mail.providers.config import named_providers
from outbox_mail.mail.secrets.keys import keys_of
from outbox_mail.mail.staging_safeguards import Guarded, staging_of
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseShelf
from outbox_mail.mail.templates.snapshots import Keeper
from outbox_mail.mail.templates.sources import open_places
from outbox_mail.outbox.db.pool import Database
from outbox_mail.outbox.deliver.circuit_breakers import Breakers
from outbox_mail.outbox.deliver.delivery import Delivery
from outbox_mail.outbox.deliver.dispatch import Dispatch
from outbox_mail.outbox.deliver.rate_limit_shares import OwnShare
from outbox_mail.outbox.deliver.rate_limit_store import LocalBook, ShareLookup, make_domain_key
from outbox_mail.outbox.deliver.rate_limiter import Limiter
from outbox_mail.outbox.deliver.rate_limits import Limit, RateLimits
from outbox_mail.outbox.deliver.recorder import Countdowns
from outbox_mail.outbox.deliver.retry import RetryPolicy
from outbox_mail.outbox.deliver.thread_pool import Senders
from outbox_mail.outbox.holds.circuit_breaker import ProbePolicy
from outbox_mail.outbox.process_registry import LIMIT_KEYS, PROVIDERS
from outbox_mail.outbox.records import Outbox
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings
from outbox_mail.telemetry.traces import delivery_span

_PATIENCE_SECONDS: Final = 30.0
"""Behind a slow provider ids are better off with other workers after this."""
_SHARE: Final = 4
"""One destination gets a fourth of a process' senders, unless the file says how many sends it takes at once."""


def compose_delivery(
    settings: Settings,
    signals: Signals,
    *,
    process: str,
    countdowns: Countdowns | None = None,
    book: Callable[[ShareLookup], LocalBook] = lambda _: LocalBook(),
) -> Delivery:
    """Everything that delivering needs, for this process. Nothing is connected yet; make it after any fork.

    ``book`` makes what the slots of the limits are written down in: else each process keeps the limits by itself.

    Raises ``ConfigurationError`` when the provider is unknown, a template folder is missing, the default sender is no
    mailbox, a DKIM key or one for parameters can't be read, or settings that only the parts understand can't be used.
    """
    sender_of(settings)
    dkim = dkim_of(settings)
    database = compose_database(settings, signals, process=process)
    if settings.destinations:
        database = database.create_channel_view()
    places = open_places(settings.templates, DatabaseShelf(database.connection))
    share = OwnShare(database, MAIL.name, QUEUES.values())
    dispatch, staging = compose_dispatch(settings, database, signals, book(share)), staging_of(settings)
    mail = MailChannel(
        templates=Templates(places, default_locale=settings.default_locale),
        stores=compose_stores(settings),
        default_sender=settings.default_sender,
        message_id_domain=settings.message_id_domain,
        load_seconds=settings.send_deadline_seconds,
        dkim=dkim,
        sender_domains=sender_domains_of(settings),
        staging=staging,
        keep=Keeper(database.connection).keep,
        keys=keys_of(settings.parameter_keys.get_secret_value()),
    )
    return Delivery(
        channel=mail,
        database=database,
        dispatch=dispatch,
        retry_policy=compose_retry_policy(settings),
        signals=signals,
        deadline_seconds=settings.send_deadline_seconds,
        send_within_seconds=settings.send_within_seconds,
        countdowns=countdowns,
        span=_span,
        staging=staging.rule if staging else None,
    )


def compose_event_delivery(
    settings: Settings,
    signals: Signals,
    database: Database,
    *,
    countdowns: Countdowns | None = None,
    book: Callable[[ShareLookup], LocalBook] = lambda _: LocalBook(),
) -> Delivery | None:
    """Everything that delivering integration events needs, on the connections that the process has for mail.

    None: there are no destinations. Raises ``ConfigurationError`` when the file of destinations can't be used.
    """
    destinations = destinations_of(settings)
    if not (described := destinations.described):
        return None
    if not settings.only_events:
        database = database.create_channel_view()
    # Those that the file allows so many sends at once may take all senders, if they are as many.
    part = Limit(concurrency=max(1, settings.worker_concurrency // _SHARE))
    parts = {name: part for name, each in described.items() if each.limit.concurrency is None}
    stated = {name: each.limit for name, each in described.items() if each.limit != Limit()}
    share = OwnShare(database, EVENTS.name, EVENT_QUEUES.values())
    # The real destinations are created in a dry run too, which validates their configuration and connects nothing.
    takers = Takers(destinations.make())
    staging = staging_of(settings) if settings.dry_run else None
    if staging:
        takers = Takers(dict.fromkeys(takers, DryRunDestination()))
    return Delivery(
        channel=EventChannel(destinations.source),
        database=database,
        dispatch=Dispatch(
            takers,
            Routes(tuple(described)),
            compose_breakers(settings, database, EVENTS, signals),
            SharedSenders(
                RateLimits(stated),
                book(share),
                own=Limiter(RateLimits(parts), LocalBook()),
                share=share,
            ),
        ),
        retry_policy=compose_retry_policy(settings),
        signals=signals,
        deadline_seconds=settings.send_deadline_seconds,
        send_within_seconds=settings.send_within_seconds,
        countdowns=countdowns,
        staging=staging.rule if staging else None,
    )


def compose_senders(settings: Settings, number: int) -> Senders:
    """The threads that deliver; they run at once."""
    return Senders(
        number,
        # Well before the relay would publish the ids again.
        patience_seconds=min(_PATIENCE_SECONDS, settings.republish_seconds / 2),
        hangs_after_seconds=settings.send_deadline_seconds + settings.lease_seconds,
        lease_seconds=settings.lease_seconds,
    )


def compose_dispatch(settings: Settings, database: Database, signals: Signals, book: LocalBook) -> Dispatch:
    """The providers, the routes between them, and what has their mail wait.

    Raises ``ConfigurationError`` that names what is wrong with them.
    """
    named, staging = named_providers(settings), staging_of(settings)
    providers = named.make()
    if staging is not None:
        providers = {name: Guarded(provider, staging) for name, provider in providers.items()}
    breakers = compose_breakers(settings, database, MAIL, signals)
    return Dispatch(providers, named.routes, breakers, Limiter(named.limits, book), hand_over, reaches_all_recipients)


def details_of(settings: Settings) -> dict[str, Any]:
    """What a process that sends reports of itself: for relays that don't know the provider, and for people."""
    staging = staging_of(settings)
    named = None if settings.only_events else named_providers(settings)
    return {
        PROVIDERS: list(named.urls) if named else [],
        LIMIT_KEYS: {
            MAIL.name: [*named.limits.providers, *map(make_domain_key, named.limits.domains)] if named else [],
            EVENTS.name: list(destinations_of(settings).described),
        },
        **({"staging": staging.rule} if staging else {}),
    }


def compose_breakers(settings: Settings, database: Database, outbox: Outbox, signals: Signals) -> Breakers:
    """What watches a channel's providers."""
    probes = ProbePolicy(settings.probe_first_seconds, settings.probe_longest_seconds)
    return Breakers(database, outbox, signals, probes, failures=settings.breaker_failures)


def compose_database(settings: Settings, signals: Signals, *, process: str) -> Database:
    """The process's pool of connections."""
    return Database(
        settings.database_url.get_secret_value(),
        signals,
        process=process,
        pool_size=settings.database_pool_size,
        timeout_seconds=settings.database_timeout_seconds,
        pooler=settings.transaction_pooler,
    )


def compose_stores(settings: Settings) -> Stores:
    """The attachment stores that settings allow."""
    return Stores(
        settings.attachment_stores,
        owned=settings.owned_stores,
        max_file_bytes=settings.max_attachment_bytes,
        max_mail_bytes=settings.max_mail_bytes,
    )


def compose_retry_policy(settings: Settings) -> RetryPolicy:
    """When failed attempts are tried again."""
    return RetryPolicy(
        max_attempts=settings.max_attempts,
        schedule_seconds=settings.retry_schedule_seconds,
        jitter=settings.retry_jitter,
        operator_delay_seconds=settings.operator_delay_seconds,
        max_retry_after_seconds=settings.max_retry_after_seconds,
    )


def _span(message: Message) -> AbstractContextManager[object]:
    return delivery_span(
        message.trace_context,
        message_id=message.id,
        template=message.template,
        attempt=message.attempt_count + 1,
    )
