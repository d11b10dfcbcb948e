"""Points the Django models at ``OUTBOX_MAIL_SCHEMA``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.db import connections, router

from outbox_mail.config.database_schema import quote_schema, read_schema
from outbox_mail.django.database import get_outbox_alias


def move_models_to_schema(models: Sequence[Any]) -> None:
    """Add the schema to the models' table names, if a schema is set.

    ``makemigrations`` reads the options that a model declares, so it does not notice these changes.
    """
    schema = read_schema()
    alias = get_outbox_alias()
    if not schema or alias not in connections or connections[alias].vendor != "postgresql":
        return
    for model in models:
        options = model._meta  # noqa: SLF001 - Django's public API
        options.db_table = f'{quote_schema(schema)}."{options.db_table}"'
        # Django cannot see that the table exists, and would try to create it when migrations are disabled.
        options.managed = False
    _include_in_flush(type(connections[alias].introspection), models)


def _include_in_flush(introspection_class: Any, models: Sequence[Any]) -> None:
    """Let ``flush`` and ``TransactionTestCase`` empty the tables, which would otherwise leak rows between tests.

    Django flushes only the tables on the search path, and has no hook for adding others.
    """
    list_visible_tables = introspection_class.django_table_names

    def list_tables(introspection: Any, only_existing: bool = False, *args: Any, **options: Any) -> list[str]:
        tables: list[str] = list_visible_tables(introspection, only_existing, *args, **options)
        connection = introspection.connection
        if not only_existing or connection.alias != get_outbox_alias():
            return tables
        names = [
            model._meta.db_table  # noqa: SLF001 - Django's public API
            for model in models
            if router.allow_migrate_model(connection.alias, model)
        ]
        with connection.cursor() as cursor:
            cursor.execute("SELECT name FROM unnest(%s::text[]) name WHERE to_regclass(name) IS NOT NULL", [names])
            return tables + [name for (name,) in cursor.fetchall()]

    introspection_class.django_table_names = list_tables
