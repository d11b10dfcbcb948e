"""Points the Django models at ``OUTBOX_MAIL_SCHEMA``."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from django.db import connections, router
from django.db.backends.signals import connection_created

from outbox_mail.config.database_schema import quote_schema, read_schema
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.outbox.db.qualified_names import OBJECT_NAMES
from outbox_mail.outbox.db.schema_location import locate_schema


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
    connection_created.connect(_install_wrapper)
    for connection in connections.all(initialized_only=True):
        _install_wrapper(connection)


def locate_outbox(connection: Any) -> str:
    """Return the schema to name on a Django connection, or an empty string if the search path decides."""
    return locate_schema(connection.settings_dict["NAME"], partial(fetch_column, connection))


def fetch_column(connection: Any, query: str) -> list[Any]:
    """Run a query on a Django connection, and return the first column of every row."""
    with connection.cursor() as cursor:
        cursor.execute(query)
        return [row[0] for row in cursor.fetchall()]


def _install_wrapper(connection: Any, **_arguments: Any) -> None:
    if connection.vendor == "postgresql" and _remove_unused_schema not in connection.execute_wrappers:
        # A project's execute_wrapper() block removes the last item when it ends.
        connection.execute_wrappers.insert(0, _remove_unused_schema)


def _remove_unused_schema(execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    """Remove the schema from the models' table names if only the search path has an outbox.

    The models get their table names at startup, when the database must not be queried.
    """
    prefix = f'"{read_schema()}".'
    if isinstance(sql, str) and prefix in sql:
        names = [f'"{name}"' for name in OBJECT_NAMES if f'{prefix}"{name}"' in sql]
        if names and not locate_outbox(context["connection"]):
            for name in names:
                sql = sql.replace(prefix + name, name)
    return execute(sql, parameters, many, context)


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
        if not locate_outbox(connection):
            names = [name.rpartition(".")[2].strip('"') for name in names]
        with connection.cursor() as cursor:
            cursor.execute("SELECT name FROM unnest(%s::text[]) name WHERE to_regclass(name) IS NOT NULL", [names])
            return tables + [name for (name,) in cursor.fetchall()]

    introspection_class.django_table_names = list_tables
