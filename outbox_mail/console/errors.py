"""What a person is told when something went wrong."""

from __future__ import annotations

import psycopg

from outbox_mail.errors import (
    RUN_MIGRATE,
    DatabaseUnavailableError,
    NotFoundError,
    RefusedError,
    UsageError,
    is_not_migrated,
)


def status_of(error: Exception) -> int:
    """The HTTP status of what went wrong."""
    for kind, status in ((UsageError, 400), (NotFoundError, 404), (DatabaseUnavailableError, 503), (RefusedError, 409)):
        if isinstance(error, kind):
            return status
    return 503


def problem_of(error: Exception) -> str:
    """What a person reads of it. The driver's own words name hosts and users."""
    if isinstance(error, DatabaseUnavailableError | psycopg.OperationalError) and not is_not_migrated(error):
        return "The database does not answer. See why: outbox-mail doctor"
    if isinstance(error, psycopg.Error):
        if is_not_migrated(error):
            return f"The database has not the tables of this version. {RUN_MIGRATE}"
        if isinstance(error, psycopg.errors.InsufficientPrivilege):
            return "The console's login may not do this. Run again what outbox-mail migrate --roles prints"
        return f"The database refused the question ({error.sqlstate}). See why: outbox-mail status"
    return str(error)
