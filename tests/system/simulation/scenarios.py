"""Describes what happens to the service, and generates such scenarios from a seed. Times are in seconds."""

from random import Random
from typing import NamedTuple

from tests.system.simulation.replies import REVOKED_TOKEN, WRONG_PASSWORD, Reply, draw_connection_failure, draw_reply

HIGH, NORMAL, BULK = "high", "normal", "bulk"
TEMPLATES = ("ORDER", "NEWS", "RESET", "ONCE")
"""The email templates. ONCE is at-most-once."""
EVENT_TYPES = ("order.placed", "product.updated", "invoice.issued")
"""The types of the events for the ERP."""
CAMPAIGN, CUSTOMER_CHANGED = "CAMPAIGN", "customer.changed"
"""The only template that is routed to the marketing provider, and the only event type for the CRM."""
PRIMARY, FALLBACK, MARKETING, ERP, CRM = "primary", "fallback", "marketing", "erp", "crm"
SMALL_DESTINATIONS = {
    CUSTOMER_CHANGED: CRM,
    "stock.counted": "warehouse",
    "payment.received": "ledger",
    "parcel.packed": "carrier",
}
"""The destinations that have the default share of threads, by their only event type."""
DESTINATIONS = (ERP, *SMALL_DESTINATIONS.values())
ACCOUNTS = ("acme", "bolt", "fern")
"""The accounts that have their own mail server and token. The email of any other uses the shared providers."""
MARKET, LISTED = "market", "listing.changed"
"""The destination with ``per_account = true``, and its only event type."""
MAIL_SERVERS = {account: f"smtp-{account}" for account in ACCOUNTS}
MARKET_ACCOUNTS = {account: f"market-{account}" for account in ACCOUNTS}
ACCOUNT_PROVIDERS = (*MAIL_SERVERS.values(), *MARKET_ACCOUNTS.values())
"""To faults, limits and invariants, each of these is a provider like any other."""
ACCOUNT_CONCURRENCY = 4
URGENT = "LOGIN"
"""The template of the trickle of urgent email."""
THREADS = 4
WINDOW, BUCKET, CONNECTIONS = "window", "bucket", "connections"
CUT_OFF_SECONDS = 8
"""The time until a worker that has lost the database misses a heartbeat, and stops consuming."""


class Message(NamedTuple):
    """An email or, if ``kind`` is an event type, an event."""

    at: float
    kind: str = "ORDER"
    priority: str = NORMAL
    rejection: Reply | None = None
    """What every provider does with this bad message. A RCPT reply concerns only ``rejected_recipient``."""
    rejected_recipient: str = "to"
    to: str | None = None
    sender: str | None = None
    key: str | None = None
    has_bcc: bool = False
    expires_after_seconds: float | None = None
    action: str | None = None
    """What an operator does with this message: "cancel", or "cancel and requeue"."""
    action_after_seconds: float = 0.0
    account: str | None = None

    @property
    def is_event(self):
        return self.kind in {*EVENT_TYPES, *SMALL_DESTINATIONS, LISTED}


class Fault(NamedTuple):
    """A period in which a provider fails every message, except for ``allowance`` messages in each window."""

    provider: str
    at: float
    seconds: float
    reply: Reply
    allowance: int = 0
    window_seconds: float = 1.0
    spares_bcc: bool = False


class Limit(NamedTuple):
    """A period in which a provider refuses whatever exceeds ``size``.

    A WINDOW allows that many HTTP requests in each second, and sends Resend's headers and ``Retry-After``. A BUCKET
    gains that many tokens a second, and answers 454 or 429 without stating a delay. CONNECTIONS lets that many SMTP
    connections send, and answers the others with 432 after DATA.
    """

    provider: str
    kind: str
    size: int
    at: float = 0.0
    seconds: float = 86_400.0


class Interruption(NamedTuple):
    """Something that happens to the service.

    ``action`` is "kill" for its worker, "pause" or "resume" for a provider, "read-only" for its database, or "cut off"
    for a second worker that has lost the database. That worker takes every other task until it stops consuming.
    """

    action: str
    at: float
    provider: str = PRIMARY
    seconds: float = 0.0


class Scenario(NamedTuple):
    messages: tuple[Message, ...]
    faults: tuple[Fault, ...] = ()
    interruptions: tuple[Interruption, ...] = ()
    limits: tuple[Limit, ...] = ()
    threads: int = THREADS
    email_protocol: str = "smtp"
    event_protocol: str = "webhook"
    has_fallback: bool = False
    at_most_once_events: bool = False
    rate_per_second: int | None = None
    concurrency: int | None = None
    """The limit of the primary provider and the ERP, which may otherwise use all threads."""
    connection_limit: int | None = None
    """The most connections that the primary SMTP server accepts. The service is not told."""
    email_seconds: float = 0.02
    """The time that a provider takes to accept an email."""
    max_attempts: int = 5
    max_failing_seconds: float = 1500.0
    """Far below the default, so that a scenario need not simulate days of probes."""
    stop_at: float | None = None
    max_calls: int = 1_000_000
    """The run also stops after this many calls, so that a service that floods a provider fails quickly."""

    def get_protocol(self, provider):
        if provider in ACCOUNT_PROVIDERS:
            return "smtp" if provider in MAIL_SERVERS.values() else "function"
        return self.event_protocol if provider in DESTINATIONS else self.email_protocol

    def get_providers(self, message):
        if message.kind == LISTED:
            return (MARKET_ACCOUNTS[message.account],)
        if message.is_event:
            return (SMALL_DESTINATIONS.get(message.kind, ERP),)
        if message.account in MAIL_SERVERS:
            return (MAIL_SERVERS[message.account],)
        return (MARKETING,) if message.kind == CAMPAIGN else (PRIMARY, FALLBACK)[: 1 + self.has_fallback]

    def get_concurrency(self, provider):
        """Return the most calls that a provider may have at once."""
        if provider in ACCOUNT_PROVIDERS:
            return ACCOUNT_CONCURRENCY
        if provider in SMALL_DESTINATIONS.values():
            return self.threads // 4
        limits = {PRIMARY: (self.concurrency, self.connection_limit), ERP: (self.concurrency,)}
        return min(filter(None, limits.get(provider, ())), default=self.threads)

    def list_limits(self, provider):
        return [limit for limit in self.limits if limit.provider == provider]

    def has_kind(self, kind):
        return any(message.kind == kind for message in self.messages)

    def is_at_most_once(self, message):
        return self.at_most_once_events if message.is_event else message.kind == "ONCE"


def generate_scenario(seed):
    random = Random(seed)
    scenario = Scenario(
        (),
        email_protocol=random.choice(("smtp", "smtp", "postmark")),
        event_protocol=random.choice(("webhook", "function")),
        has_fallback=random.random() < 0.3,
        at_most_once_events=random.random() < 0.2,
        rate_per_second=random.choice((None, None, None, 20)),
        max_attempts=random.choice((3, 5)),
    )
    messages, faults, interruptions = [], [], []
    for kinds in random.choice(([TEMPLATES], [TEMPLATES], [EVENT_TYPES], [EVENT_TYPES], [TEMPLATES, EVENT_TYPES])):
        providers = scenario.get_providers(Message(0, kinds[0]))
        protocol = scenario.get_protocol(providers[0])
        messages += _generate_good_messages(random, kinds)
        for _ in range(random.choice((0, 1, 1, 2))):
            messages += _generate_bad_messages(random, kinds, protocol)
        for provider in providers:
            faults += _generate_faults(random, provider, protocol)
        for action in ("kill", "pause", "resume"):
            if random.random() < 0.15:
                at = random.choice(messages).at + 0.01 if messages else 0
                interruptions.append(Interruption(action, at, random.choice(providers), random.choice((5, 60))))
    scenario = scenario._replace(messages=tuple(messages), faults=tuple(faults), interruptions=tuple(interruptions))
    if messages and random.random() < 0.5:
        scenario = _add_competition(random, scenario)
    if random.random() < 0.5:
        scenario = random.choice(_THREATS_TO_URGENT_EMAIL)(random, scenario)
    trickle = _generate_urgent_trickle(random, scenario)
    if scenario.messages and random.random() < 0.25:
        scenario = _add_throttling(random, scenario)
    if random.random() < 0.4:
        scenario = _add_accounts(random, scenario)
    messages = (*scenario.messages, *trickle)
    return scenario._replace(messages=tuple(sorted(messages, key=lambda message: message.at)))


def _generate_urgent_trickle(random, scenario):
    """Return urgent email for the first minute, and for the time around each fault, interruption and expired lease."""
    # Every success is evidence for the failure policy, which must also work without any.
    if random.random() < 0.25:
        return []
    moments = [each.at + offset for each in (*scenario.faults, *scenario.interruptions) for offset in (0, each.seconds)]
    moments += [each.at + 121 for each in scenario.interruptions if each.action == "kill"]
    times = {0.4 + 7 * number for number in range(9)}
    times |= {moment + offset for moment in moments for offset in (0.1, 3.1)}
    return [Message(round(at, 2), URGENT, HIGH) for at in sorted(times)]


def _add_accounts(random, scenario):
    """Add the traffic of all accounts. In each channel, one of them has a backlog, and is broken for a while."""
    messages, faults, limits = [], [], []
    email, events = (TEMPLATES[0], MAIL_SERVERS, WRONG_PASSWORD), (LISTED, MARKET_ACCOUNTS, REVOKED_TOKEN)
    for kind, providers, rejection in random.choice(([email], [events], [email, events])):
        broken, at, seconds = random.choice(ACCOUNTS), random.choice((0, 6)), random.choice((3, 20, 70))
        if reply := random.choice((rejection, Reply("HANG"), None)):
            faults.append(Fault(providers[broken], at, seconds, reply))
        else:
            limits.append(Limit(providers[broken], WINDOW if kind == LISTED else BUCKET, 2, at, seconds))
        messages += [Message(at + 0.5, kind, account=broken)] * random.choice((1, 12))
        times = (0, at + 1, at + seconds / 2, at + seconds)
        messages += [Message(each, kind, account=account) for account in ACCOUNTS for each in times]
    return scenario._replace(
        messages=(*scenario.messages, *messages), faults=(*scenario.faults, *faults), limits=(*scenario.limits, *limits)
    )


def _add_throttling(random, scenario):
    """Give a provider a backlog, and a limit that it may later lift or halve."""
    first = scenario.messages[0]
    provider, size = scenario.get_providers(first)[0], random.choice((4, 10))
    kind = random.choice((BUCKET, CONNECTIONS if scenario.get_protocol(provider) == "smtp" else WINDOW))
    if kind == CONNECTIONS:
        size = 2
    limits = [Limit(provider, kind, size, seconds=random.choice((5, 20, 100)))]
    if random.random() < 0.3:
        limits.append(Limit(provider, kind, size // 2, at=limits[0].seconds, seconds=20))
    backlog = [Message(0, first.kind, BULK)] * 30
    return scenario._replace(messages=(*scenario.messages, *backlog), limits=tuple(limits))


def _add_connection_limit(random, scenario):
    if scenario.email_protocol != "smtp":
        return scenario
    return scenario._replace(
        messages=(*scenario.messages, *[Message(0, "NEWS", BULK)] * 30),
        connection_limit=random.choice((1, 2, 3)),
        email_seconds=random.choice((0.3, 1)),
    )


def _add_hung_destinations(random, scenario):
    at, step = random.choice((0, 10)), random.choice(("HANG", "SLOW"))
    failing = {fault.provider for fault in scenario.faults}
    faults = [Fault(name, at, 20, Reply(step)) for name in SMALL_DESTINATIONS.values() if name not in failing]
    messages = [Message(at, kind) for kind in SMALL_DESTINATIONS] * 2
    return scenario._replace(messages=(*scenario.messages, *messages), faults=(*scenario.faults, *faults))


def _add_database_trouble(random, scenario):
    action = random.choice(("cut off", "read-only"))
    seconds = random.choice((5, 70)) if action == "read-only" else CUT_OFF_SECONDS
    trouble = Interruption(action, random.choice((0, 0.41, 12.01)), seconds=seconds)
    return scenario._replace(interruptions=(*scenario.interruptions, trouble))


def _add_kill_during_slow_calls(random, scenario):
    if any(fault.provider == ERP for fault in scenario.faults):
        return scenario
    return scenario._replace(
        messages=(*scenario.messages, *[Message(1, EVENT_TYPES[0])] * 3),
        faults=(*scenario.faults, Fault(ERP, 1, 130, Reply("SLOW"))),
        interruptions=(*scenario.interruptions, Interruption("kill", random.choice((2, 7.41)))),
    )


_THREATS_TO_URGENT_EMAIL = (
    _add_connection_limit,
    _add_hung_destinations,
    _add_database_trouble,
    _add_kill_during_slow_calls,
)


def _add_competition(random, scenario):
    """Add a concurrency limit, traffic for a provider with its own route, and a situation that strains capacity."""
    first = scenario.messages[0]
    provider, kinds = scenario.get_providers(first)[0], EVENT_TYPES if first.is_event else TEMPLATES
    other_kind = random.choice((CUSTOMER_CHANGED, CUSTOMER_CHANGED if first.is_event else CAMPAIGN))
    messages, faults, interruptions = _generate_good_messages(random, [other_kind]), [], []
    at, situation = random.choice((0, 10)), random.choice(("backlog", "hang", "pause"))
    if situation == "backlog":
        messages += [Message(at, kinds[0], BULK)] * 50
        messages += [Message(at + seconds, kinds[1], HIGH) for seconds in (0.1, 1.2)]
    elif situation == "hang":
        slow = random.choice((provider, CRM)) if other_kind == CUSTOMER_CHANGED else provider
        step = "STUCK" if scenario.get_protocol(slow) == "function" else random.choice(("HANG", "SLOW"))
        if all(fault.provider != slow for fault in scenario.faults):
            faults.append(Fault(slow, at, random.choice((3, 20, 50)), Reply(step)))
    else:
        paused = CRM if other_kind == CUSTOMER_CHANGED else MARKETING
        interruptions.append(Interruption("pause", at, paused, 60))
    return scenario._replace(
        messages=(*scenario.messages, *messages),
        faults=(*scenario.faults, *faults),
        interruptions=(*scenario.interruptions, *interruptions),
        concurrency=random.choice((None, 1, 2)),
    )


def _generate_good_messages(random, kinds):
    count, interval = random.choice(((0, 0), (1, 0), (4, 70), (12, 15), (25, 2), (30, 0.3), (60, 0), (8, 0)))
    start = random.choice((0, 0, 12, 40))
    return [
        _add_options(random, Message(round(start + number * interval, 2), random.choice(kinds)))
        for number in range(count)
    ]


def _generate_bad_messages(random, kinds, protocol):
    count, interval = random.choice(((1, 0), (1, 0), (2, 0), (3, 9), (7, 0), (12, 1), (25, 0.2)))
    start, kind, reply = random.choice((0, 0, 5, 30)), random.choice(kinds), draw_reply(random, protocol)
    priority = random.choice((HIGH, NORMAL, NORMAL))
    return [
        _add_options(random, Message(round(start + number * interval, 2), kind, rejection=reply))._replace(
            priority=priority
        )
        for number in range(count)
    ]


def _add_options(random, message):
    action = random.choice(("cancel", "cancel and requeue")) if random.random() < 0.05 else None
    return message._replace(
        priority=random.choice((HIGH, NORMAL, NORMAL, NORMAL, BULK)),
        key=random.choice("ab") if random.random() < 0.15 else None,
        has_bcc=not message.is_event and random.random() < 0.15,
        expires_after_seconds=25 if not message.is_event and random.random() < 0.05 else None,
        action=action,
        action_after_seconds=random.choice((0.01, 3, 20)) if action else 0.0,
    )


def _generate_faults(random, provider, protocol):
    faults, at = [], random.choice((0, 0, 6, 35))
    for _ in range(random.choice((0, 0, 1, 1, 1, 2))):
        seconds, cause = random.choice((3, 40, 200)), random.choice(("down", "outage", "outage", "limit", "slow"))
        if cause == "down":
            faults.append(Fault(provider, at, seconds, draw_connection_failure(random, protocol)))
        elif cause == "slow":
            faults.append(Fault(provider, at, 3, Reply("SLOW")))
        else:
            limit = random.choice(((5, 1), (1, 2), (10, 60))) if cause == "limit" else ()
            reply = draw_reply(random, protocol)
            faults.append(Fault(provider, at, seconds, reply, *limit, spares_bcc=random.random() < 0.3))
        at += seconds + random.choice((5, 70))
    return faults
