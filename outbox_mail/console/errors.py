"""Convert exceptions to HTTP statuses and user-facing messages."""

import psycopg

from outbox_mail.errors import (
    RUN_MIGRATE,
    DatabaseUnavailableError,
    NotFoundError,
    RefusedError,
    UsageError,
    is_missing_migration_error,
)
from outbox_mail.outbox.db.read_only import DO_NOT_RESTART, READ_ONLY, is_read_only_error, is_read_only_host_error


def get_http_status(error: Exception) -> int:
    """Return the HTTP status for an exception."""
    for kind, status in ((UsageError, 400), (NotFoundError, 404), (DatabaseUnavailableError, 503), (RefusedError, 409)):
        if isinstance(error, kind):
            return status
    return 503


def describe_error(error: Exception) -> str:
    """Return the error message to show in the console. Database errors are reworded to hide host and user names."""
    if is_read_only_error(error):
        return _describe_read_only_error(error)
    if isinstance(error, DatabaseUnavailableError | psycopg.OperationalError) and not is_missing_migration_error(error):
        return "The database is not responding. Run outbox-mail doctor for details"
    if isinstance(error, psycopg.Error):
        if is_missing_migration_error(error):
            return RUN_MIGRATE
        if isinstance(error, psycopg.errors.InsufficientPrivilege):
            return "The console's database role lacks a privilege. Reapply the SQL from outbox-mail migrate --roles"
        return f"The database rejected the query ({error.sqlstate}). Run outbox-mail status for details"
    return str(error)


def _describe_read_only_error(error: Exception) -> str:
    if is_read_only_host_error(error):
        return f"{READ_ONLY.capitalize()}. {DO_NOT_RESTART}"
    # The cause may be the console's own role.
    return f"{READ_ONLY.capitalize()} for the console, so the change was rejected. Try again when it accepts writes"
