"""The migrations that a release contains still create the same schema."""

import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.releases import get_python, list_versions

PRINT_SQL = """
import sys
from alembic import command
from alembic.config import Config
config = Config()
config.set_main_option("script_location", "migrations")
command.upgrade(config, sys.argv[1], sql=True)
"""
DESCRIBE_SCHEMA = """
WITH relations AS (SELECT * FROM pg_class WHERE relnamespace = 'released'::regnamespace)
SELECT concat_ws(' ', relname, relkind, relpersistence, reloptions, obj_description(oid), pg_get_indexdef(oid))
    FROM relations
UNION ALL SELECT concat_ws(' ', relname, attnum, attname, format_type(atttypid, atttypmod), attnotnull, attidentity,
        attcollation, pg_get_expr(adbin, adrelid), col_description(attrelid, attnum))
    FROM relations r JOIN pg_attribute ON attrelid = r.oid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (r.oid, attnum)
    WHERE attnum > 0 AND NOT attisdropped
UNION ALL SELECT concat_ws(' ', relname, conname, pg_get_constraintdef(c.oid))
    FROM relations r JOIN pg_constraint c ON conrelid = r.oid
ORDER BY 1"""


def describe_revision(connection: psycopg.Connection[Any], checkout: Path, revision: str) -> list[str]:
    """Run a checkout's migrations up to ``revision`` in an empty schema, and describe what they create."""
    sql = subprocess.check_output([get_python(checkout), "-c", PRINT_SQL, revision], cwd=checkout, text=True)
    with connection.transaction(force_rollback=True):
        connection.execute("CREATE SCHEMA released; SET LOCAL search_path = released")
        connection.execute(re.sub(r"(?m)^(BEGIN|COMMIT);$", "", sql).encode())
        return [line for (line,) in connection.execute(DESCRIBE_SCHEMA)]


def test_alembic_revisions_are_unchanged(connection: psycopg.Connection[Any], root: Path, each_release: Path) -> None:
    revision = max(each_release.glob("migrations/versions/0*.py")).name[:4]
    released_schema = describe_revision(connection, each_release, revision)

    assert any(line.startswith("email_messages r p {fillfactor=80") for line in released_schema)
    assert describe_revision(connection, root, revision) == released_schema


@pytest.mark.parametrize("version", list_versions(since="0.2.0"))
def test_django_migrations_keep_their_names_and_revisions(
    root: Path, checkout_of: Callable[[str], Path], version: str
) -> None:
    old, new = (
        {
            file.name: re.findall(r'"(\d{4}\w*)"', file.read_text())
            for file in checkout.glob("outbox_mail/django/migrations/0*.py")
        }
        for checkout in (checkout_of(version), root)
    )

    assert old["0005_see_and_act.py"] == ["0004_tell_other_systems", "0005", "0004"]
    assert {name: new.get(name) for name in old} == old
