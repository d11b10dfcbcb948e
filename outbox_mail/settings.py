"""Every setting of the service: read once from the environment at the edge, checked, and frozen.

Producers need none of this: ``enqueue`` takes all it needs as arguments.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Annotated, Any, Final, Literal, Self
from urllib.parse import parse_qs, urlsplit

from pydantic import Field, SecretStr, ValidationError, field_validator, model_validator
from pydantic_settings import BaseSettings, NoDecode, SettingsConfigDict

from outbox_mail.config.environment import PREFIX, as_meant, check_names, is_address_of_kubernetes
from outbox_mail.config.secret_files import SUFFIX, secret_of
from outbox_mail.constants import MAX_ATTACHMENT_BYTES, MAX_MAIL_BYTES
from outbox_mail.errors import ConfigurationError

ENV_PREFIX: Final = PREFIX

CommaSeparated = Annotated[tuple[str, ...], NoDecode]


_ENCODE: Final = "with special characters in the password percent-encoded (@ is %40, / is %2F, # is %23, % is %25)"


def plain_database_url(url: str) -> str:
    """``url`` as libpq reads it, without the driver that SQLAlchemy names in the scheme.

    Raises ``ValueError`` for one that can't be read. libpq's own words for that may hold a part of the password.
    """
    import psycopg  # noqa: PLC0415 - only a service has it
    from psycopg.conninfo import conninfo_to_dict  # noqa: PLC0415

    scheme, found, rest = url.partition("://")
    if not found or scheme.partition("+")[0] not in {"postgresql", "postgres"}:
        raise ValueError("must start with postgresql://")
    plain = f"postgresql://{rest}"
    try:
        parts = conninfo_to_dict(plain)
        readable = "@" not in str(parts.get("host"))[1:] and re.fullmatch("[0-9,]*", str(parts.get("port", "")))
    except psycopg.Error:
        readable = None
    if not readable:
        raise ValueError(
            f"can't be read. Write postgresql://user:password@host:5432/name, {_ENCODE}, and behind a ? only options "
            "that libpq knows"
        )
    return plain


def _require_readable(url: str) -> None:
    """What the parser would say itself may hold a part of an unescaped password."""
    try:
        parts = urlsplit(url)
        readable = parts.port != 0 and (parts.scheme == "sentinel" or re.fullmatch(r"/?|/[0-9]{1,5}", parts.path))
    except ValueError:
        readable = None
    if not readable:
        raise ValueError(f"can't be read. Write redis://:password@host:port/0, {_ENCODE}")


def _verifying(url: str) -> str:
    """Celery would take any certificate where the URL of a broker with TLS says nothing of them."""
    query = urlsplit(url).query
    if not url.lower().startswith("rediss://") or "ssl_cert_reqs" in parse_qs(query):
        return url
    return f"{url.rstrip('?')}{'&' if query else '?'}ssl_cert_reqs=required"


class Settings(BaseSettings):
    """Read from ``OUTBOX_MAIL_*`` variables. A value that is malformed or contradicts another stops the start-up.

    Lists are comma-separated. Every duration is in seconds, every size in bytes.
    """

    model_config = SettingsConfigDict(env_prefix=ENV_PREFIX, frozen=True, extra="ignore", hide_input_in_errors=True)

    database_url: SecretStr = Field(description="PostgreSQL: postgresql://user:password@host:port/name")
    broker_url: SecretStr = Field(
        SecretStr("redis://127.0.0.1:6379/0"),
        description="Redis, as Celery writes it: redis://:password@host:port/0; with TLS rediss://…/0?ssl_ca_certs=FILE",
    )
    broker_master_name: str = Field(
        "mymaster", min_length=1, description="the Sentinels' name for the master; only with sentinel://"
    )
    broker_sentinel_password: SecretStr | None = Field(None, description="the Sentinels' own password, if any")
    provider_url: SecretStr = Field(
        SecretStr("console:"),
        description="What carries mail away: smtp://user:password@host:587, smtps://…, ses://region, "
        "postmark://token@ and others, console:, folder:///path. Where neither this nor OUTBOX_MAIL_PROVIDERS is set, "
        "a worker sends events alone, or does not start; in a terminal it asks whether to print the mails there",
    )
    providers: str = Field(
        "", description="a TOML file that names several providers and which mail goes by which; instead of the URL"
    )
    destinations: str = Field(
        "", description="a TOML file that says which events go to which other systems; without one none leave"
    )
    transaction_pooler: bool = Field(
        False,
        description="the database is behind a transaction pooler, such as PgBouncer: no LISTEN, no prepared statements",
    )
    database_timeout_seconds: float = Field(
        10, ge=1, description="how long a worker waits for a connection or an answer of the database"
    )
    database_pool_size: int = Field(4, ge=1, le=200, description="connections kept by each process, at most")

    templates: CommaSeparated = Field(
        ("templates",),
        description="places of templates, the first that has one wins: folders, package:shop.mail/templates, database:",
    )
    default_locale: str = Field(
        "en", description="how templates write numbers and dates for messages that name no locale: tr, tr-TR"
    )
    default_sender: str = Field(
        "Outbox <no-reply@localhost.localdomain>", description="From: where neither row nor template says"
    )
    sender_domains: CommaSeparated = Field(
        (), description="the only domains that mail may be from; other mail ends FAILED. Empty: any domain"
    )
    message_id_domain: str = Field("outbox.localdomain", description="right-hand side of every Message-ID")
    dkim_keys: SecretStr = Field(
        SecretStr(""),
        description="keys that sign mail: domain:selector:key, comma-separated; key is a path, PEM, or base64:…",
    )
    dkim_without_key: Literal["send", "refuse"] = Field(
        "send", description="mail of a sender whose domain has no DKIM key: sent unsigned, or refused for good"
    )
    parameter_keys: SecretStr = Field(
        SecretStr(""),
        description="keys that encrypt sensitive parameters: id:key, comma-separated, the newest first; key is 32 "
        "bytes in base64. Producers read it, too",
    )
    redirect_to: str = Field("", description="staging: who gets all mail instead of its recipients")
    allowed_domains: CommaSeparated = Field(
        (), description="staging: the only recipient domains that get their mail; others are redirected, or refused"
    )
    subject_prefix: str = Field(
        "",
        max_length=100,
        pattern=r"^[^\x00-\x1f\x7f]*$",
        description="staging: stands before every subject: [staging]",
    )
    dry_run: bool = Field(False, description="staging: emails and events are processed, but nothing is sent")
    attachment_stores: CommaSeparated = Field(
        (), description="the only places that attachments are read from: file:///folder, s3://bucket/prefix"
    )
    owned_stores: CommaSeparated = Field(
        (),
        description="those attachment stores, or folders in them, of which retention removes any file that a message "
        "calls owned; elsewhere only what the outbox stored itself",
    )
    max_attachment_bytes: int = Field(MAX_ATTACHMENT_BYTES, ge=1, description="largest single attachment")
    max_mail_bytes: int = Field(MAX_MAIL_BYTES, ge=1, description="largest sum of a mail's attachments")

    lease_seconds: float = Field(
        120, ge=1, description="how long a worker may hold a message; then the reaper frees it"
    )
    send_deadline_seconds: float = Field(
        45, gt=0, description="longest time that a provider has for one mail; at most nine tenths of the lease"
    )
    reap_interval_seconds: float = Field(15, gt=0, le=3600, description="how often beat runs the reaper")
    reap_batch_size: int = Field(500, ge=1, le=10_000, description="messages that one statement of the reaper frees")
    max_reaps: int = Field(
        5, ge=1, description="a message whose lease ran out this often, and at least twice, ends FAILED as poison"
    )

    max_attempts: int = Field(5, ge=1, le=100, description="failed attempts after which a message ends FAILED")
    retry_schedule_seconds: Annotated[tuple[float, ...], NoDecode] = Field(
        (30, 120, 600, 1800), description="wait after the first, second, … failed attempt; the last repeats"
    )
    retry_jitter: float = Field(0.2, ge=0, le=1, description="waits are longer by a random share, up to this")
    max_retry_after_seconds: float = Field(
        3600, gt=0, description="longest pause that a provider may ask for; a longer one is cut to this"
    )
    operator_delay_seconds: float = Field(
        60,
        gt=0,
        description="wait after a fault that a person must mend and that holds no provider; no attempt is counted",
    )
    breaker_failures: int = Field(
        5, ge=1, le=10_000, description="consecutive failed messages, across all workers, that open a circuit breaker"
    )
    probe_first_seconds: float = Field(
        10, gt=0, le=86_400, description="after this long one message tries a provider that is held"
    )
    probe_longest_seconds: float = Field(
        120, gt=0, le=86_400, description="the time until the next try doubles up to this"
    )
    countdown_ceiling_seconds: float = Field(
        900, ge=0, description="a wait up to this long is a Celery countdown; a longer one stays in the table alone"
    )
    countdowns_outstanding: int = Field(
        1000, ge=0, description="Celery countdowns of one worker process at once; the others wait in the table"
    )
    visibility_timeout_seconds: int = Field(
        3600, ge=60, description="after this long Redis hands an unacknowledged task to another worker"
    )

    relay_batch_size: int = Field(2000, ge=1, le=10_000, description="messages that the relay takes at once, at most")
    relay_window: int = Field(
        10_000, ge=1, description="messages of each priority that may be with Redis and workers at once"
    )
    relay_ids_per_task: int = Field(
        50, ge=1, le=100, description="messages in one Celery task when many wait; few get a task each"
    )
    relay_poll_seconds: float = Field(1.0, gt=0, description="an idle relay looks at the table at least this often")
    relay_busy_poll_seconds: float = Field(0.05, gt=0, description="it looks again this soon while its window is full")
    relay_backoff_max_seconds: float = Field(
        15, gt=0, description="longest pause between its tries while Redis or the database is down"
    )
    relay_listen: bool = Field(
        True, description="new messages wake the relay by PostgreSQL's LISTEN; it also looks by itself"
    )
    relay_database_timeout_seconds: float = Field(
        10, ge=1, description="how long the relay waits for a connection or an answer of the database"
    )
    republish_seconds: float = Field(
        300, gt=0, description="a message that no worker has claimed after this long is published again"
    )
    broker_timeout_seconds: float = Field(
        5, gt=0, description="how long anybody waits for a connection or an answer of Redis"
    )

    retention_interval_seconds: float = Field(
        3600, gt=0, le=7 * 86_400, description="how often beat runs retention; it also does when it starts"
    )
    retention_sent_days: float = Field(60, gt=0, le=36_500, description="SENT messages are removed after this long")
    retention_failed_days: float = Field(90, gt=0, le=36_500, description="FAILED messages are removed after this long")
    retention_secret_days: float = Field(
        7,
        gt=0,
        le=36_500,
        description="with parameter_keys, FAILED messages can be requeued for so long, or until they expire: then what "
        "is sensitive leaves them",
    )
    retention_event_sent_days: float = Field(
        30, gt=0, le=36_500, description="events are removed so long after all destinations took them"
    )
    retention_event_failed_days: float = Field(
        90, gt=0, le=36_500, description="events that a destination refused are removed after this long, once skipped"
    )
    retention_orphan_days: float = Field(
        7,
        ge=0,
        le=36_500,
        description="attachment files that the system owns and no message names are removed after this long; 0: never",
    )
    erasure_list: str = Field(
        "",
        description="file outside the database to which each erasure adds the ids of its messages, so that "
        "`outbox-mail erase --again` can repeat it after a backup was restored",
    )
    retention_batch_size: int = Field(1000, ge=1, le=50_000, description="messages that one statement removes")
    retention_mode: Literal["delete", "archive"] = Field(
        "delete", description="archive: messages are moved to email_messages_archive"
    )

    worker_concurrency: int = Field(48, ge=1, le=1000, description="sends at once in one worker process")
    worker_processes: int = Field(
        1,
        ge=1,
        le=256,
        description="workers that `outbox-mail worker` starts, one for each core; beside several one for urgent mail",
    )
    remote_control: Literal["off", "inspect", "all"] = Field(
        "inspect",
        description="whether workers hear nobody but the relay; answer `celery inspect` and Flower; or also take the "
        "orders of `celery control` and Flower, such as to stop",
    )
    metrics_host: str = Field("127.0.0.1", description="address that /metrics listens on")
    relay_metrics_port: int = Field(0, ge=0, le=65535, description="port of the relay's /metrics; 0: none")
    worker_metrics_port: int = Field(
        0, ge=0, le=65535, description="port of a worker's /metrics; 0: none. Each of several workers has the next port"
    )
    api_metrics_port: int = Field(0, ge=0, le=65535, description="port of the HTTP service's /metrics; 0: none")
    health_stale_seconds: float = Field(60, gt=0, description="a process without progress for longer is unhealthy")
    console_password: SecretStr = Field(
        SecretStr(""),
        description="what the console asks for, for looking alone; without one only this machine can open it",
    )
    console_users: str = Field(
        "", description="a TOML file that says who may use the console, and for what: hashes of their passwords"
    )
    api_tokens: str = Field(
        "", description="a TOML file that says who may use `outbox-mail api`, and for what: hashes of their tokens"
    )
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = Field("INFO", description="what is logged, at least")
    log_format: Literal["json", "console"] = Field("json", description="one JSON object a line, or for people")

    @model_validator(mode="before")
    @classmethod
    def _as_meant(cls, values: dict[str, Any]) -> dict[str, Any]:
        meant = {name: as_meant(value) if isinstance(value, str) else value for name, value in values.items()}
        if meant.get("provider_url") == "":
            # Docker Compose can't take a variable of .env from a container. It can only empty it there.
            del meant["provider_url"]
        return meant

    @field_validator(
        "templates",
        "attachment_stores",
        "owned_stores",
        "allowed_domains",
        "sender_domains",
        "retry_schedule_seconds",
        mode="before",
    )
    @classmethod
    def _split(cls, value: Any) -> Any:
        return tuple(part.strip() for part in value.split(",") if part.strip()) if isinstance(value, str) else value

    @field_validator("log_level", mode="before")
    @classmethod
    def _in_capitals(cls, value: Any) -> Any:
        return value.upper() if isinstance(value, str) else value

    @field_validator("relay_metrics_port", "worker_metrics_port", "api_metrics_port", mode="before")
    @classmethod
    def _not_of_kubernetes(cls, value: Any) -> Any:
        return 0 if is_address_of_kubernetes(value) else value

    @field_validator("retry_schedule_seconds")
    @classmethod
    def _positive(cls, value: tuple[float, ...]) -> tuple[float, ...]:
        if not value or any(not 0 < seconds < 30 * 86400 for seconds in value):
            raise ValueError("give at least one wait, each above 0 and below 30 days")
        return value

    @field_validator("database_url")
    @classmethod
    def _is_postgresql(cls, value: SecretStr) -> SecretStr:
        return SecretStr(plain_database_url(value.get_secret_value()))

    @field_validator("broker_url")
    @classmethod
    def _is_redis(cls, value: SecretStr) -> SecretStr:
        url = value.get_secret_value()
        scheme, parts = url.partition("://")[0].lower(), url.split(";")
        if scheme not in {"redis", "rediss", "sentinel", "redis+socket"}:
            raise ValueError("must start with redis:// or rediss://")
        if len(parts) > 1 and not all(part.startswith("sentinel://") for part in parts):
            raise ValueError("each of several must start with sentinel://")
        for part in parts if scheme != "redis+socket" else ():
            _require_readable(part)
        return SecretStr(_verifying(url))

    @field_validator("message_id_domain")
    @classmethod
    def _is_domain(cls, value: str) -> str:
        if len(value) > 200 or not re.fullmatch(r"[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?(?:\.[A-Za-z0-9-]+)*", value):
            raise ValueError("must be a domain name in ASCII, such as mail.example.com")
        return value

    @property
    def names_provider(self) -> bool:
        """Whether it says what carries mail away. Where workers alone know, it does not."""
        return bool(self.providers) or "provider_url" in self.model_fields_set

    @property
    def provider_is_missing(self) -> bool:
        """Whether mail would be printed to a console that nobody chose."""
        return not (self.names_provider or self.dry_run)

    @property
    def only_events(self) -> bool:
        """Whether workers leave mail alone: nothing carries it away, and there are destinations of events."""
        if self.names_provider or not self.destinations:
            return False
        # A dry run needs no provider, so only templates show that the service has email.
        return not (self.dry_run and ("templates" in self.model_fields_set or Path(self.templates[0]).is_dir()))

    @property
    def send_within_seconds(self) -> float:
        """After so long a claimed mail must be sent; the rest of the lease is for writing down what became of it."""
        return 0.9 * self.lease_seconds

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.send_deadline_seconds > self.send_within_seconds:
            raise ValueError(
                f"send_deadline_seconds ({self.send_deadline_seconds:g}) must be at most nine tenths of "
                f"lease_seconds ({self.send_within_seconds:g}): else the reaper frees a mail that is still being sent"
            )
        longest = self.countdown_ceiling_seconds * (1 + self.retry_jitter)
        if longest >= self.visibility_timeout_seconds:
            raise ValueError(
                f"countdown_ceiling_seconds with jitter ({longest:g}) must be below visibility_timeout_seconds "
                f"({self.visibility_timeout_seconds}): else Redis hands waiting tasks out again and again"
            )
        if self.providers and "provider_url" in self.model_fields_set:
            raise ValueError(
                "providers and provider_url exclude each other: name all in the file, or set provider_url alone"
            )
        if self.probe_first_seconds > self.probe_longest_seconds:
            raise ValueError("probe_first_seconds must not be above probe_longest_seconds")
        if self.relay_busy_poll_seconds > self.relay_poll_seconds:
            raise ValueError("relay_busy_poll_seconds must not be above relay_poll_seconds")
        return self


SECRETS: Final = frozenset(
    name for name, field in Settings.model_fields.items() if "SecretStr" in str(field.annotation)
)
"""Settings that may stand in a file, which ``OUTBOX_MAIL_…_FILE`` names."""


def _said(problem: Any) -> str:
    if problem["type"] == "missing":
        return f"is not set. Set it: {Settings.model_fields[problem['loc'][0]].description}"
    return str(problem["msg"]).removeprefix("Value error, ")


def check_variables(**overrides: Any) -> None:
    """Raise ``ConfigurationError`` when a setting's name is misspelt in the environment; warn once of unknown ones.

    For commands that read a variable or two themselves. ``load_settings`` does it, too.
    """
    check_names(os.environ, Settings.model_fields, overrides, others=[name + SUFFIX for name in SECRETS])


def load_settings(**overrides: Any) -> Settings:
    """Read the environment, and the files that it names for secrets; ``overrides`` win over both.

    Raises ``ConfigurationError`` that names each bad or misspelt variable and never shows a value.
    """
    check_variables(**overrides)
    environment = {name.upper(): value for name, value in os.environ.items()}
    in_files: dict[str, Any] = {
        name: secret_of(environment, ENV_PREFIX + name.upper())
        for name in SECRETS - overrides.keys()
        if environment.get(ENV_PREFIX + name.upper() + SUFFIX)
    }
    try:
        return Settings(**in_files, **overrides)
    except ValidationError as error:
        problems = "; ".join(
            f"{ENV_PREFIX + str(problem['loc'][0]).upper() if problem['loc'] else 'settings'}: {_said(problem)}"
            for problem in error.errors(include_input=False, include_url=False)
        )
        raise ConfigurationError(f"{problems}. Mend the environment and start again.") from None
