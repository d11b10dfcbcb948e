"""Support for applications that use Alembic themselves.

An application can hide the outbox tables from autogenerate, or create them in its own revisions. Without a filter,
autogenerate finds no models for the outbox tables and emits ``drop_table``.
"""

import inspect
import sys
import traceback
from collections.abc import Callable, Mapping
from typing import Any, Final

from sqlalchemy import Connection, text

from outbox_mail.config.database_schema import read_schema
from outbox_mail.constants import VERSION_TABLE
from outbox_mail.events.tables import inbox_metadata
from outbox_mail.events.tables import metadata as events
from outbox_mail.mail.tables import metadata as mail
from outbox_mail.outbox.db.schema_location import list_outbox_schemas
lazy from outbox_mail.operations.schema.revisions import upgrade_from_application_migration

TABLES: Final = frozenset({VERSION_TABLE, *mail.tables, *events.tables, *inbox_metadata.tables})
"""The names of all tables that ``outbox-mail migrate`` creates."""

# A table that does not exist yet counts as being next to the outbox on the search path, if there is one.
_VISIBLE_SCHEMA_SQL: Final = text(
    """SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE c.oid = coalesce(to_regclass(CAST(:name AS text)), to_regclass('outbox_turns'))"""
)


def include_name(name: str | None, type_: str, parent_names: Mapping[str, str | None]) -> bool:
    """Exclude the outbox tables from autogenerate. Pass this to ``context.configure`` in your ``env.py``."""
    return type_ != "table" or not _is_outbox_table(name, parent_names.get("schema_name"))


def include_object(object_: object, name: str | None, type_: str, reflected: bool, compare_to: object) -> bool:  # noqa: ARG001
    """Exclude the outbox tables from autogenerate, even if your ``target_metadata`` contains some of them."""
    if type_ != "table":
        return True
    if getattr(object_, "metadata", None) in (mail, events):
        return False
    return not _is_outbox_table(name, getattr(object_, "schema", None))


def _is_outbox_table(name: str | None, schema: str | None) -> bool:
    """Return whether a table is ours. With a separate schema, the application may use our names in its own."""
    if name not in TABLES:
        return False
    # Consumers create an inbox among their own tables.
    if not read_schema() or schema == read_schema() or name in {VERSION_TABLE, *inbox_metadata.tables}:
        return True
    connection = _find_autogenerate_connection()
    if connection is None:
        return True  # A hidden table is safer than a dropped one.
    if schema is None:
        schema = connection.scalar(_VISIBLE_SCHEMA_SQL, {"name": name})
    return schema in list_outbox_schemas(lambda query: connection.exec_driver_sql(query).scalars().all())


def _find_autogenerate_connection() -> Connection | None:
    """Return the PostgreSQL connection of the comparison that has called a filter.

    Alembic does not pass it to filters, and ``alembic.context`` is not set when ``compare_metadata()`` is called
    outside ``env.py``.
    """
    context_class = getattr(sys.modules.get("alembic.autogenerate.api"), "AutogenContext", ())
    for frame, _line in traceback.walk_stack(inspect.currentframe()):
        caller: Any = frame.f_locals.get("self")
        if isinstance(caller, context_class):
            connection: Connection | None = caller.connection
            return connection if caller.dialect.name == "postgresql" else None
    return None


def combine_filters[**Arguments](*filters: Callable[Arguments, bool]) -> Callable[Arguments, bool]:
    """Return an Alembic filter that includes an object only if every given filter includes it.

    Example: ``combine_filters(include_name, your_filter)``.
    """

    def include(*args: Arguments.args, **kwargs: Arguments.kwargs) -> bool:
        return all(each(*args, **kwargs) for each in filters)

    return include


def upgrade(version: str, *, since: str | None = None, schema: str = "") -> None:
    """Upgrade the outbox tables to ``version``, such as ``"0025"``, from one of your own revisions.

    Migrations that are already applied are skipped. ``since`` is the version that your previous revision upgraded to.
    It is only needed for ``alembic upgrade --sql``, which cannot query the database. ``schema`` is the schema for the
    tables, by default ``OUTBOX_MAIL_SCHEMA``. On SQLite, this function only logs ``outbox_tables_skipped_on_sqlite``.

    At the latest revision, tables that have been dropped are recreated, empty, and ``tables_recreated`` is logged. If a
    newer release has migrated the database, this function logs ``schema_newer`` and changes nothing. Raises
    ``MigrationError`` if the version is unknown, or if tables are missing from the schema of a newer release.
    """
    upgrade_from_application_migration(version, since=since, schema=schema)
