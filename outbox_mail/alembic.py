"""For teams that have an Alembic of their own: it leaves the outbox's tables alone, or makes them in its revisions.

Without a filter, autogenerate takes them for tables whose models are gone, and writes ``drop_table``.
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
"""Every table that ``outbox-mail migrate`` makes."""


def include_name(name: str | None, type_: str, parent_names: Mapping[str, str | None]) -> bool:  # noqa: ARG001
    """Whether it is none of the outbox's tables; for ``context.configure`` in your ``env.py``."""
    return type_ != "table" or name not in TABLES


def include_object(object_: object, name: str | None, type_: str, reflected: bool, compare_to: object) -> bool:  # noqa: ARG001
    """As ``include_name``, also where the ``target_metadata`` has some of these tables."""
    return type_ != "table" or name not in TABLES


def joined(*filters: Callable[_Arguments, bool]) -> Callable[_Arguments, bool]:
    """One filter of several, such as ``joined(include_name, yours)``. It includes what each of them does."""

    def include(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> bool:
        return all(each(*args, **kwargs) for each in filters)

    return include


def upgrade(version: str, *, since: str | None = None, schema: str = "") -> None:
    """Bring the outbox's tables to ``version``, such as ``"0008"``, within the ``upgrade`` of a revision of yours.

    What the database has already is left out. ``since`` is the version that your revision before this one went up to.
    It matters for ``alembic upgrade --sql`` alone, which can't ask the database. ``schema`` is one for these tables.

    Raises ``MigrationError`` for a version that this package does not have, or a database that a newer one migrated.
    """
    from outbox_mail.operations.schema.revisions import run_within  # noqa: PLC0415 - the filters need no Alembic

    run_within(version, since=since, schema=schema)
