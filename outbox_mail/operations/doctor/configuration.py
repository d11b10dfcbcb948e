"""What the settings name outside the database: provider, templates, attachment stores, broker."""

from __future__ import annotations

import stat
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg import Connection

from outbox_mail.constants import WAITS_FOR_BROKER
from outbox_mail.errors import AttachmentError, ConfigurationError, TemplateError
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.compose.dkim_keys import GOOD_RSA_BITS
from outbox_mail.mail.from_address import dkim_of, sender_domains_of, sender_of
from outbox_mail.mail.providers.config import named_providers
from outbox_mail.mail.providers.registry import redact_url
from outbox_mail.mail.staging_safeguards import staging_of
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import DatabaseShelf
from outbox_mail.mail.templates.sources import NONE_NEEDED, open_places
from outbox_mail.operations.auth.api_tokens import callers_of
from outbox_mail.operations.auth.console_users import read_users
from outbox_mail.operations.doctor.broker import CommandRefusedError, ask_broker
from outbox_mail.operations.doctor.finding import Check, ok, problem, warning
from outbox_mail.operations.doctor.oauth import token_of
from outbox_mail.operations.status.processes import health
from outbox_mail.outbox.db.connections import open_session
from outbox_mail.outbox.process_registry import FORGOTTEN_AFTER_SECONDS, providers
from outbox_mail.settings import Settings

_SHOWN: Final = 5
_CONNECT_SECONDS: Final = 10
_ANSWER_SECONDS: Final = 15
NOT_A_WORKERS: Final = "no keys are set here. Workers may have some: run this where one runs"
_TO_NOBODY: Final = {"console", "memory"}
_URL: Final = "OUTBOX_MAIL_PROVIDER_URL"
_BROKER_REFUSES: Final = {
    "READONLY": "It is a replica: name its master in OUTBOX_MAIL_BROKER_URL, or make it one (REPLICAOF NO ONE)",
    "OOM": "Its memory is full: raise its maxmemory, or take out what others keep there (redis-cli --bigkeys)",
    "MISCONF": "It can't write to its disk: make room there, or have it save nothing (CONFIG SET save ''), as the "
    "table has all mail",
    "NOREPLICAS": "It misses replicas: start them, or lower its min-replicas-to-write",
    "WRONGTYPE": "Find out who else writes to this Redis, and remove the entry (redis-cli DEL)",
    "NOPERM": "Its user lacks rights. Ask where a worker runs; if it says the same, give that user the command and key "
    "that ACL LOG names",
}
"""What to do, by the first word of Redis' refusal."""


def provider(settings: Settings) -> list[Check]:
    """Whether the providers are known, their options and routes make sense, and those that need a token get one.

    Nothing is sent, and no mail server connected to.
    """
    title, setting = ("providers", "OUTBOX_MAIL_PROVIDERS") if settings.providers else ("provider", _URL)
    if settings.provider_is_missing and (names := _of_workers(settings)):
        return [ok(title, f"none is set here; workers send by {', '.join(names)}")]
    if settings.only_events:
        return [ok(title, "none is set: workers send events, and leave mail alone")]
    if settings.provider_is_missing:
        advice = f"Set {_URL} to what carries mail away, smtp://user:password@host:587"
        return [problem(title, "none is set: no worker starts", advice)]
    try:
        named = named_providers(settings)
        made = named.make()
    except ConfigurationError as error:
        return [problem(title, str(error), f"Mend {setting}")]
    shown = ", ".join(f"{name}: {redact_url(url)}" for name, url in named.urls.items())
    if not settings.providers:
        shown = redact_url(*named.urls.values())
    elif named.routes.rules:
        shown += f"; {len(named.routes.rules)} routes"
    found = ok(title, shown)
    if to_nobody := [name for name, one in made.items() if one.name in _TO_NOBODY]:
        by = "" if not settings.providers else f"{', '.join(to_nobody)} of "
        found = warning(title, f"{by}{shown} sends to nobody", f"Set {setting} before going live")
    tokens = [token for name, one in made.items() if (token := token_of(name, one))]
    for one in made.values():
        one.close()
    return [found, *tokens]


def _of_workers(settings: Settings) -> list[str]:
    """The providers that workers report. They may have settings of their own, as in containers."""
    try:
        with _connection(settings)() as connection:
            return providers(connection, fresh_seconds=FORGOTTEN_AFTER_SECONDS)
    except psycopg.Error:
        return []  # the check of the database says so


def staging(settings: Settings) -> Check | list[Check]:
    """Whether mail is kept from its recipients. In production there is nothing to say."""
    try:
        rules = staging_of(settings)
    except ConfigurationError as error:
        return problem("staging", str(error), "Mend it")
    if rules is None:
        return []
    found = f"mail is {rules.rule}"
    if settings.destinations:
        found += "; no event is delivered" if rules.dry_run else "; events are delivered as in production"
    return warning("staging", found, "Right where this is not production; see the how-to of staging")


def _connection(settings: Settings) -> Callable[[], AbstractContextManager[Connection[Any]]]:
    url = settings.database_url.get_secret_value()
    return lambda: open_session(url, part="doctor", connect_seconds=_CONNECT_SECONDS, answer_seconds=_ANSWER_SECONDS)


def templates(settings: Settings) -> Check | list[Check]:
    """Whether each template can be read and compiled. That its parameters are not given here is no fault."""
    if settings.templates == (NONE_NEEDED,):
        return []
    try:
        places = open_places(settings.templates, DatabaseShelf(_connection(settings)))
        library = Templates(places, default_locale=settings.default_locale)
    except ConfigurationError as error:
        return problem("templates", str(error), "Mend the setting, or bring the templates to this machine")
    try:
        names = library.names()
    except TemplateError as error:
        return problem("templates", str(error), "Mend OUTBOX_MAIL_DATABASE_URL, or run outbox-mail migrate")
    broken = []
    for name in names:
        try:
            library.policy(name)
            library.render(name, {})
        except TemplateError as error:
            if error.code != "parameter_missing":
                broken.append(str(error))
    if not names:
        return problem(
            "templates",
            f"there are none in {', '.join(settings.templates)}: mail that needs one waits",
            "Put ORDER_CONFIRMED/subject.txt and body.html into a folder of OUTBOX_MAIL_TEMPLATES. "
            f"If Django writes all your mail, set it to {NONE_NEEDED}",
        )
    if broken:
        more = f"; and {len(broken) - _SHOWN} more" if len(broken) > _SHOWN else ""
        return problem(
            "templates",
            f"{len(broken)} of {len(names)} are broken: {'; '.join(broken[:_SHOWN])}{more}",
            "Mend the files: messages that wait use them at once, FAILED ones after outbox-mail requeue",
        )
    return ok("templates", f"{len(names)} in {', '.join(settings.templates)}")


def attachment_stores(settings: Settings) -> Check:
    """Whether each store can be listed, and what the outbox stored there removed."""
    try:
        stores = Stores(settings.attachment_stores, owned=settings.owned_stores)
    except ConfigurationError as error:
        return problem("attachment stores", str(error), "Mend OUTBOX_MAIL_ATTACHMENT_STORES")
    kept = []
    for store in stores.allowed:
        try:
            stored = next(stores.list_owned(store, 0), None)
            if stored and not stores.lets_remove(stored):
                kept.append(store)
        except AttachmentError as error:
            return problem("attachment stores", str(error), "Mails with attachments are retried meanwhile")
    if kept:
        return warning(
            "attachment stores",
            f"the outbox stored files in {', '.join(kept)}, and this process may not remove them",
            "Ask where a worker runs, since workers remove them. If it says the same, let them write to the store",
        )
    return ok("attachment stores", f"{len(stores.allowed)} can be read" if stores.allowed else "none: no attachments")


def sender(settings: Settings) -> Check:
    """Whether the default sender is one, and the names of the example were replaced; whose mail this may be."""
    try:
        sender_of(settings)
        domains = sender_domains_of(settings)
    except ConfigurationError as error:
        return problem("sender", str(error), "No worker starts meanwhile")
    left = [
        name
        for name, value in (
            ("OUTBOX_MAIL_DEFAULT_SENDER", settings.default_sender),
            ("OUTBOX_MAIL_MESSAGE_ID_DOMAIN", settings.message_id_domain),
        )
        if value.rstrip(">").endswith((".localdomain", "@localhost"))
    ]
    if left:
        return warning("sender", f"not set: {', '.join(left)}", "Name your own domain there: receivers distrust others")
    allowed = ", ".join(sorted(domains.allowed)) if domains else "any domain, as OUTBOX_MAIL_SENDER_DOMAINS is not set"
    return ok("sender", f"{settings.message_id_domain}; mail may be from {allowed}")


def without_keys(settings: Settings, means: str) -> str:
    """What that ``means``, unless these are no worker's settings: in containers, workers alone have such secrets."""
    return NOT_A_WORKERS if settings.provider_is_missing else means


def dkim(settings: Settings) -> Check:
    """Whether each DKIM key can be read and is fit. What DNS publishes is not asked."""
    try:
        signing = dkim_of(settings)
    except ConfigurationError as error:
        return problem("dkim", str(error), "No worker starts meanwhile")
    if signing is None:
        unsigned = "no keys: mail goes out unsigned, unless the server that takes it signs"
        return ok("dkim", without_keys(settings, unsigned))
    keys = signing.keys
    shown = ", ".join(f"{key.selector}._domainkey.{key.domain} ({key.algorithm})" for key in keys)
    short = [key.domain for key in keys if key.algorithm == "rsa-sha256" and key.bits < GOOD_RSA_BITS]
    if short:
        return warning(
            "dkim",
            f"{shown}; an RSA key of {', '.join(short)} has fewer than {GOOD_RSA_BITS} bits",
            f"Make one of {GOOD_RSA_BITS}: openssl genrsa -out dkim.pem {GOOD_RSA_BITS}",
        )
    open_to_all = [str(key.file) for key in keys if key.file and key.file.stat().st_mode & stat.S_IROTH]
    if open_to_all:
        return warning("dkim", f"{shown}; anybody here may read {', '.join(open_to_all)}", "chmod o-r the file")
    if changes := _changes_what_is_signed(settings):
        return warning("dkim", f"{shown}; {changes}", "Let the provider sign, and set no keys of your own")
    return ok("dkim", shown)


def _changes_what_is_signed(settings: Settings) -> str:
    """What the provider does to a mail that no signature outlives; empty when it does nothing of the kind."""
    try:
        providers = named_providers(settings).make()
    except ConfigurationError:
        return ""  # the check of the providers says so
    for name, made in providers.items():
        made.close()
        if not made.capabilities.raw:
            return f"{name} writes mails anew, without these signatures"
        if not made.capabilities.keeps_message_id:
            return f"{name} writes a Message-ID of its own, which breaks these signatures"
    return ""


def api(settings: Settings) -> Check | list[Check]:
    """Whether the tokens of the HTTP service can be read, where there are any."""
    if not settings.api_tokens:
        return []
    try:
        return ok("api", f"tokens of {', '.join(callers_of(settings).names)}")
    except ConfigurationError as error:
        return problem(
            "api", str(error), "Mend the file, or OUTBOX_MAIL_API_TOKENS. The service does not start meanwhile"
        )


def console(settings: Settings) -> Check | list[Check]:
    """Whether the file of the console's users can be read, where there is one."""
    if not settings.console_users:
        return []
    try:
        read_users(Path(settings.console_users))
    except ConfigurationError as error:
        advice = "Mend the file, or OUTBOX_MAIL_CONSOLE_USERS. The console does not start meanwhile"
        return problem("console", str(error), advice)
    return ok("console", f"users of {settings.console_users}")


def _not_from_here(settings: Settings) -> str:
    """Why it is no fault that nobody answers; empty: it is one."""
    try:
        with _connection(settings)() as connection:
            state = health(connection, stale_seconds=settings.health_stale_seconds)
    except psycopg.Error:
        return ""  # the check of the database says so
    if state.without_broker:
        return "none is used: outbox-mail run sends without one"
    at_work = (*state.alive["relay"], *state.alive["worker"])
    if "broker_url" in settings.model_fields_set or not at_work or WAITS_FOR_BROKER in {each.doing for each in at_work}:
        return ""
    return "none is set here; relays and workers reach theirs"


def broker(settings: Settings) -> Check:
    """Whether Redis takes tasks, and does not throw away what it was given when its memory is full."""
    try:
        password = settings.broker_sentinel_password
        policy = ask_broker(
            settings.broker_url.get_secret_value(),
            settings.broker_timeout_seconds,
            master_name=settings.broker_master_name,
            sentinel_password=password.get_secret_value() if password else "",
        )
    except (OSError, ValueError) as error:
        if reason := _not_from_here(settings):
            return ok("broker", reason)
        code = error.code if isinstance(error, CommandRefusedError) else ""
        advice = _BROKER_REFUSES.get(code, "Start Redis or mend OUTBOX_MAIL_BROKER_URL; outbox-mail run needs none")
        return problem(
            "broker",
            f"{redact_url(settings.broker_url.get_secret_value())}: {error}",
            f"{advice}. No mail is lost meanwhile; it waits in the table",
        )
    if policy not in {None, "noeviction"}:
        return warning(
            "broker", f"maxmemory-policy is {policy}", "Set it to noeviction: a full broker must refuse, not forget"
        )
    return ok("broker", "takes tasks" if policy is None else f"takes tasks, {policy}")


def remote_control(settings: Settings) -> Check | list[Check]:
    """What workers do for others who can write to Redis."""
    if settings.remote_control != "all":
        return []
    return warning(
        "remote control",
        "whoever can write to Redis can stop workers, or slow them down",
        "Set OUTBOX_MAIL_REMOTE_CONTROL=inspect, unless you need celery control or the buttons of Flower",
    )


CHECKS: Final = (provider, staging, templates, attachment_stores, sender, dkim, api, console, broker, remote_control)
CHECKS_WITHOUT_MAIL: Final = (provider, staging, api, console, broker, remote_control)
