"""The one tree of errors. Every message says which field or part, what was wrong, and what to do."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from uuid import UUID


class OutboxMailError(Exception):
    """Base of every error that this library raises on purpose."""


class InvalidRequestError(OutboxMailError, ValueError):
    """A request to ``enqueue`` or ``emit`` that was refused; nothing was written.

    ``field`` names the argument at fault (``to[2]``, ``headers['X-Id']``, ``send_at``).
    """

    def __init__(self, field: str, problem: str, advice: str) -> None:
        super().__init__(f"{field}: {problem}. {advice}")
        self.field = field
        self.problem = problem
        self.advice = advice


class IdempotencyKeyError(InvalidRequestError):
    """An idempotency key came back with another request: another template or recipient, another event or entity.

    ``earlier_id`` is what has the key; None if that is in the same call.
    """

    def __init__(self, field: str, problem: str, advice: str, earlier_id: UUID | None = None) -> None:
        super().__init__(field, problem, advice)
        self.earlier_id = earlier_id


class ConfigurationError(OutboxMailError):
    """Settings that are missing, malformed or contradict each other; raised at start-up, never while sending."""


class SignatureError(OutboxMailError, ValueError):
    """A request that tells of an event is not from whom it says, or an old one again; answer it with 401."""


class EventFormatError(OutboxMailError, ValueError):
    """What was received is no event as this library sends them; answer it with 400.

    ``attribute`` names the attribute of CloudEvents at fault, or is ``body``.
    """

    def __init__(self, attribute: str, problem: str) -> None:
        super().__init__(f"{attribute}: {problem}")
        self.attribute = attribute


class EmbeddedError(OutboxMailError):
    """A local PostgreSQL or Redis server could not be found, started or stopped."""


class UsageError(OutboxMailError, ValueError):
    """An argument of an operation is malformed or does not go with another; nothing was done."""

    def __init__(self, field: str, problem: str, advice: str) -> None:
        super().__init__(f"{field}: {problem}. {advice}")
        self.field = field


class MigrationError(OutboxMailError):
    """The migrations could not be run, or the database belongs to a newer version; it is as it was before."""


RUN_MIGRATE: Final = "The outbox's tables are not there, or not this version's: run outbox-mail migrate"


def is_not_migrated(error: BaseException) -> bool:
    """Whether a database says that a table or column is not there, in any driver's words and through any wrapping."""
    causes = (error, getattr(error, "orig", None), error.__cause__)
    states = {getattr(cause, name, None) for cause in causes for name in ("sqlstate", "pgcode")}
    return not states.isdisjoint({"42P01", "42703"})


class DatabaseUnavailableError(OutboxMailError):
    """The database could not be reached, or broke off, for longer than the caller could wait."""


def cause_of(error: BaseException) -> str:
    """What a log may tell of an error: its class, or that of the driver's behind it. Its text may hold parameters."""
    while isinstance(error, DatabaseUnavailableError) and error.__cause__ is not None:
        error = error.__cause__
    return type(error).__name__


class BusyError(OutboxMailError):
    """A rate or concurrency limit has no place for a mail within the caller's patience; nothing was taken.

    ``domain`` is the recipient domain whose limit it is, None for the provider's own. There may be a place in
    ``retry_after_seconds``, and for so many mails like this one in ``pace_per_second``; None: the provider asked for a
    pause, and what it takes afterwards is not known. ``guessed``: no send has shown the pace yet.
    """

    def __init__(
        self,
        provider: str,
        domain: str | None,
        *,
        retry_after_seconds: float,
        pace_per_second: float | None = None,
        guessed: bool = False,
    ) -> None:
        limit = f"the recipient domain {domain}" if domain else "the provider"
        super().__init__(f"{provider}: the limit of {limit} has no place for {retry_after_seconds:.1f} s. Come again")
        self.provider = provider
        self.domain = domain
        self.retry_after_seconds = retry_after_seconds
        self.pace_per_second = pace_per_second
        self.guessed = guessed


class HeldError(OutboxMailError):
    """Every provider that may carry a mail is held, or fails for all mail; the message is not at fault.

    ``cause`` is the failure by which that was found out just now, with the wait until somebody tries again; else
    ``hold_id`` is the hold that was in force before.
    """

    def __init__(
        self,
        provider: str,
        *,
        cause: ProviderError | None = None,
        retry_after_seconds: float | None = None,
        hold_id: int | None = None,
    ) -> None:
        super().__init__(str(cause) if cause else f"{provider} is held: see outbox-mail status")
        self.provider = provider
        self.cause = cause
        self.retry_after_seconds = retry_after_seconds
        self.hold_id = hold_id


class NotFoundError(OutboxMailError):
    """No row has the given id."""


class RefusedError(OutboxMailError):
    """What a person asked for is not a legal transition for the row as it stands; nothing was changed."""


class ErrorClass(StrEnum):
    """What a failure means for the message; it alone decides what happens next."""

    PERMANENT = "permanent"
    """Trying again can't help: FAILED at once."""
    TRANSIENT = "transient"
    """May pass: an attempt is counted, and it is tried again. FAILED after the last one if others pass meanwhile."""
    UNAVAILABLE = "unavailable"
    """The server's or the account's fault for now (down, busy, quota spent): waits, and no attempt is counted."""
    OPERATOR = "operator"
    """Yours to fix (bad key, unverified domain): it waits, no attempt is counted, and an alert fires."""
    UNKNOWN = "unknown"
    """The provider may have accepted it: an attempt is counted, and it is tried again. FAILED if `at_most_once`."""


class Reach(StrEnum):
    """How many of a provider's mails would fail as this one did."""

    ONE = "one"
    """Surely this mail or recipient alone."""
    PERHAPS_ALL = "perhaps_all"
    """It may be about the account: so it is when different mails meet it one after the other and nothing passes."""
    ALL = "all"
    """It failed before the provider knew anything of the mail, or with words that are meant for all."""


_REACHES: Final = {
    ErrorClass.PERMANENT: Reach.ONE,
    ErrorClass.TRANSIENT: Reach.PERHAPS_ALL,
    ErrorClass.UNAVAILABLE: Reach.ALL,
    ErrorClass.OPERATOR: Reach.PERHAPS_ALL,
    ErrorClass.UNKNOWN: Reach.PERHAPS_ALL,
}


class DeliveryError(OutboxMailError):
    """A message could not be rendered, composed or sent.

    ``code`` is machine-readable (``template_error``, ``smtp_550``), short, and free of personal data; the text is for
    people. ``retry_after_seconds`` is how long the provider asks this mail to wait, ``pause_seconds`` how long it
    asks that of all mail. ``reach`` follows from the class unless it is given.
    """

    error_class = ErrorClass.PERMANENT
    provider: str | None = None
    """Whose word it is, by the name that the service knows it under; None: no provider's."""
    _reach: Reach | None = None

    def __init__(
        self,
        code: str,
        message: str,
        *,
        error_class: ErrorClass | None = None,
        retry_after_seconds: float | None = None,
        pause_seconds: float | None = None,
        reach: Reach | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.pause_seconds = pause_seconds
        self.retry_after_seconds = retry_after_seconds
        if error_class is not None:
            self.error_class = error_class
        self._reach = reach

    @property
    def reach(self) -> Reach:
        """How many of the provider's mails would fail alike."""
        return self._reach or _REACHES[self.error_class]

    @property
    def without_requeue(self) -> str:
        """The text for whoever tries a template out: there is no message yet that could be requeued."""
        return str(self).removesuffix(" and requeue the message").removesuffix(",")


class TemplateError(DeliveryError):
    """The template is unknown, broken, or could not be rendered with these parameters. Permanent, unless its
    file can't be read just now."""


class ComposeError(DeliveryError):
    """Row and rendered template can't be made into a legal mail. Permanent, unless a setting is at fault."""


class AttachmentError(DeliveryError):
    """An attachment is missing, forbidden or too large (permanent), or its store is down (unavailable)."""


class ProviderError(DeliveryError):
    """The provider refused the whole message, could not be reached, or left the outcome open."""


class EventRefusedError(OutboxMailError):
    """A consumer raises it for an event that it can never take: the delivery ends FAILED at once.

    Its text is kept for people, so leave personal data out.
    """


class EventVersionError(OutboxMailError):
    """An event comes in a version that this program can't read; nothing was recorded."""


class TransactionAbortedError(OutboxMailError):
    """The transaction that recorded an event in the inbox did not commit, or no longer can."""

    def __str__(self) -> str:
        return (
            "The transaction that recorded the event was not committed. Catch database errors only around a savepoint, "
            "do not roll back or close the connection, and use a transaction that commits, such as Session.begin"
        )
