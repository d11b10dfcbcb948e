"""Run the Node examples if Node is installed."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from outbox_mail.embedded import PostgresServer
from outbox_mail.operations.auth.api_tokens import hash_token
from tests.support.api_client import ApiClient, run_api

needs_node = pytest.mark.skipif(shutil.which("node") is None, reason="needs Node")


@pytest.fixture(scope="module")
def page(root: Path) -> str:
    return (root / "docs/how-to/use-from-other-languages.md").read_text()


@pytest.fixture(scope="module")
def database(postgres: PostgresServer) -> str:
    """Create a migrated database with an ``orders`` table, and return its URL."""
    postgres.create_database("languages", template="migrated")
    with psycopg.connect(postgres.get_database_url("languages"), autocommit=True) as connection:
        connection.execute("CREATE TABLE orders (id int PRIMARY KEY GENERATED ALWAYS AS IDENTITY, email text)")
    return postgres.get_database_url("languages")


@pytest.fixture(scope="module")
def shop_connection(database: str) -> Iterator[psycopg.Connection[Any]]:
    with psycopg.connect(database, autocommit=True) as connection:
        yield connection


@pytest.fixture(scope="module")
def api(database: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiClient]:
    folder = tmp_path_factory.mktemp("languages")
    template = folder / "templates/ORDER_CONFIRMED"
    template.mkdir(parents=True)
    (template / "subject.txt").write_text("Order {{ order }}")
    (template / "body.txt").write_text("Order {{ order }}")
    (folder / "tokens.toml").write_text(f'[tokens.shop]\nhashes = ["{hash_token("t")}"]\ntemplates = ["*"]\n')
    with run_api(database, folder, OUTBOX_MAIL_API_TOKENS=str(folder / "tokens.toml")) as api:
        yield api


def run_example(page: str, file: str, folder: Path, *command: str, **environment: str) -> str:
    """Run one of the guide's example programs and return its output."""
    [program] = re.findall(rf"`{file}`\n\n```\w+\n(.*?)```", page, re.DOTALL)
    (folder / file).write_text(program)
    done = subprocess.run(
        [*command, file], cwd=folder, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.skipif(shutil.which("npm") is None, reason="needs npm")
def test_node_inserts_an_order_and_its_email(page: str, database: str, shop_connection: Any, tmp_path: Path) -> None:
    installed = subprocess.run(
        ["npm", "install", "--no-audit", "--no-fund", "pg"], cwd=tmp_path, capture_output=True, timeout=60, check=False
    )
    if installed.returncode:
        pytest.skip("npm can't install pg")

    run_example(page, "order.mjs", tmp_path, "node", DATABASE_URL=database)

    [(order_id, parameters)] = shop_connection.execute("""SELECT o.id, m.parameters FROM orders o JOIN email_messages m
        ON m.entity_id = o.id::text AND m."to" = ARRAY[o.email]""").fetchall()
    assert order_id == 1
    assert parameters == {"order": 1}


@needs_node
def test_node_enqueues_over_http(page: str, api: ApiClient, shop_connection: Any, tmp_path: Path) -> None:
    assert_enqueued(
        shop_connection,
        run_example(page, "enqueue.mjs", tmp_path, "node", OUTBOX_URL=get_base_url(api), OUTBOX_TOKEN="t"),
    )


def get_base_url(api: ApiClient) -> str:
    return api.address.geturl().rstrip("/")


def assert_enqueued(shop_connection: Any, id_: str) -> None:
    query = 'SELECT "to", idempotency_key FROM email_messages WHERE id = %s'
    to, key = shop_connection.execute(query, [id_]).fetchone()
    assert to == ["Ayşe Yılmaz <ayse@example.com>"]
    assert key == "api:shop:order-42-confirmed"
