"""Building a relay from settings: the one place that knows all its parts."""

from __future__ import annotations

from outbox_mail.constants import DELIVER_EVENTS_TASK, DELIVER_TASK, EVENT_QUEUES, QUEUES
from outbox_mail.events.destinations.config import destinations_of
from outbox_mail.events.outbox import EVENTS
from outbox_mail.events.router import Router
from outbox_mail.events.routes import HEARTBEAT_KEY, compute_fingerprints, has_routes
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.config import named_providers
from outbox_mail.outbox.signals import Signals
from outbox_mail.settings import Settings

from .broker import Broker, Feed
from .loop import Relay


def compose(settings: Settings, signals: Signals) -> Relay:
    """A relay to the broker of ``celeryconfig.py``, ready to run; nothing is connected yet.

    Raises ``ConfigurationError`` when its settings, or the providers, can't be used.
    """
    from celery import Celery  # noqa: PLC0415 - a relay without a broker needs neither

    from .publisher import Publisher  # noqa: PLC0415

    app = Celery("relay", set_as_current=False)
    # A sibling of this package, whether that is ``relay`` or ``outbox_mail.service.relay``.
    app.config_from_object(__name__.removesuffix("relay.wiring") + "celeryconfig")
    publisher = Publisher(app, timeout_seconds=settings.broker_timeout_seconds)
    return compose_relay(settings, signals, publisher, remote_workers=True)


def compose_relay(
    settings: Settings, signals: Signals, broker: Broker, *, mail: bool = True, remote_workers: bool = False
) -> Relay:
    """Build a relay that publishes to ``broker``.

    With ``remote_workers``, it needs no destinations file: it serves events once a worker has registered a route.
    """
    feeds = [_mail(settings)] if mail else []
    described = destinations_of(settings).described
    if described or remote_workers:
        events = Feed(
            EVENTS,
            DELIVER_EVENTS_TASK,
            EVENT_QUEUES,
            fill=Router(described).create_deliveries,
            details={HEARTBEAT_KEY: compute_fingerprints(described)} if described else {},
            is_needed=None if described else has_routes,
        )
        feeds.append(events)
    return Relay(settings, feeds, broker, signals)


def _mail(settings: Settings) -> Feed:
    """A provider's URL holds a secret, so the relay may have none. It needs the provider's name to park mail for it."""
    if settings.names_provider:
        return Feed(MAIL, DELIVER_TASK, QUEUES, named_providers(settings).only)
    return Feed(MAIL, DELIVER_TASK, QUEUES, workers_know_provider=True)
