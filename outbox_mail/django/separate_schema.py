"""Points the Django models at the outbox's schema."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from django.db import connections, router
from django.db.backends.signals import connection_created

from outbox_mail.config.database_schema import DEFAULT_SCHEMA, quote_schema, read_schema
from outbox_mail.django.database import get_outbox_alias
from outbox_mail.outbox.db.qualified_names import OBJECT_NAMES
from outbox_mail.outbox.write.drivers import locate_schema_on

_DEFAULT_PREFIX: Final = f"{quote_schema(DEFAULT_SCHEMA)}."


def move_models_to_schema(models: Sequence[Any]) -> None:
    """Add the schema to the models' table names.

    ``makemigrations`` reads the options that a model declares, so it does not notice these changes.
    """
    schema = read_schema() or DEFAULT_SCHEMA
    alias = get_outbox_alias()
    if alias not in connections or connections[alias].vendor != "postgresql":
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


def fetch_column(connection: Any, query: str) -> list[Any]:
    """Run a query on a Django connection, and return the first column of every row."""
    with connection.cursor() as cursor:
        cursor.execute(query)
        return [row[0] for row in cursor.fetchall()]


def _install_wrapper(connection: Any, **_arguments: Any) -> None:
    if connection.vendor == "postgresql" and _execute_in_schema not in connection.execute_wrappers:
        # A project's execute_wrapper() block removes the last item when it ends.
        connection.execute_wrappers.insert(0, _execute_in_schema)


def _execute_in_schema(execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
    if isinstance(sql, str) and _DEFAULT_PREFIX in sql:
        sql = _correct_schema(sql, context["connection"])
    return execute(sql, parameters, many, context)


def _correct_schema(sql: str, connection: Any) -> str:
    """Replace the default schema in the models' table names if this database's outbox is elsewhere.

    The models get their table names at startup, when the database must not be queried.
    """
    for name in OBJECT_NAMES:
        if (table := f'{_DEFAULT_PREFIX}"{name}"') in sql:
            schema = locate_schema_on(connection)
            sql = sql.replace(table, f'{quote_schema(schema)}."{name}"' if schema else f'"{name}"')
    return sql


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
            _correct_schema(model._meta.db_table, connection)  # noqa: SLF001 - Django's public API
            for model in models
            if router.allow_migrate_model(connection.alias, model)
        ]
        with connection.cursor() as cursor:
            cursor.execute("SELECT name FROM unnest(%s::text[]) name WHERE to_regclass(name) IS NOT NULL", [names])
            return tables + [name for (name,) in cursor.fetchall()]

    introspection_class.django_table_names = list_tables
