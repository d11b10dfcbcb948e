"""Support for applications that use Alembic themselves.

An application can hide the outbox tables from autogenerate, or create them in its own revisions. Without a filter,
autogenerate finds no models for the outbox tables and emits ``drop_table``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, ParamSpec

from outbox_mail.constants import VERSION_TABLE
from outbox_mail.events.tables import inbox_metadata
from outbox_mail.events.tables import metadata as events
from outbox_mail.mail.tables import metadata as mail

_Arguments = ParamSpec("_Arguments")

TABLES: Final = frozenset({VERSION_TABLE, *mail.tables, *events.tables, *inbox_metadata.tables})
"""The names of all tables that ``outbox-mail migrate`` creates."""


def include_name(name: str | None, type_: str, parent_names: Mapping[str, str | None]) -> bool:  # noqa: ARG001
    """Exclude the outbox tables from autogenerate. Pass this to ``context.configure`` in your ``env.py``."""
    return type_ != "table" or name not in TABLES


def include_object(object_: object, name: str | None, type_: str, reflected: bool, compare_to: object) -> bool:  # noqa: ARG001
    """Exclude the outbox tables from autogenerate, even if your ``target_metadata`` contains some of them."""
    return type_ != "table" or name not in TABLES


def combine_filters(*filters: Callable[_Arguments, bool]) -> Callable[_Arguments, bool]:
    """Return an Alembic filter that includes an object only if every given filter includes it.

    Example: ``combine_filters(include_name, your_filter)``.
    """

    def include(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> bool:
        return all(each(*args, **kwargs) for each in filters)

    return include


def upgrade(version: str, *, since: str | None = None, schema: str = "") -> None:
    """Upgrade the outbox tables to ``version``, such as ``"0020"``, from one of your own revisions.

    Migrations that are already applied are skipped. ``since`` is the version that your previous revision upgraded to.
    It is only needed for ``alembic upgrade --sql``, which cannot query the database. ``schema`` is the schema for the
    tables, by default ``OUTBOX_MAIL_SCHEMA``. On SQLite, this function only logs ``outbox_tables_skipped_on_sqlite``.

    At the latest revision, tables that have been dropped are recreated, empty, and ``tables_recreated`` is logged. If a
    newer release has migrated the database, this function logs ``schema_newer`` and changes nothing. Raises
    ``MigrationError`` if the version is unknown, or if tables are missing from the schema of a newer release.
    """
    from outbox_mail.operations.schema.revisions import upgrade_from_application_migration  # noqa: PLC0415 - the filters need no Alembic

    upgrade_from_application_migration(version, since=since, schema=schema)
