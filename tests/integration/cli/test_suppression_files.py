"""The commands read accounts and categories from files, and take addresses as people write them."""

from typing import Any

import psycopg
import pytest

from outbox_mail import get_suppression, get_unsubscribed_categories, resubscribe, unsubscribe
from tests.support.commands import InProcessRunner
from tests.support.logins import build_role_url

Connection = psycopg.Connection[Any]
ADA, ZOE = "ada@example.com", "zoe@straße.example"
CHOICES = (
    "SELECT address, account, category FROM email_subscriptions WHERE unsubscribed_at IS NOT NULL ORDER BY 1, 2, 3"
)
ENTRIES = "SELECT address, reason FROM email_suppressions ORDER BY 1"


@pytest.fixture
def run(database_url: str) -> InProcessRunner:
    return InProcessRunner(OUTBOX_MAIL_DATABASE_URL=build_role_url("console", database_url), USER="ayse")


@pytest.mark.parametrize(
    "text",
    [
        f"address,kind,account\n{ADA},complaint,gym",
        f" ACCOUNT ;Kind;E-mail\r\ngym;COMPLAINT;{ADA}\r\n",
        f"email,account\n{ADA},gym",
    ],
)
def test_account_column_is_read_by_name(connection: Connection, run: InProcessRunner, text: str) -> None:
    result = run("suppressions", "import", "-", stdin=text)

    assert result.code == 0, result.err
    assert "1 account, such as gym" in result.err
    assert get_suppression(connection, ADA, account="gym") is not None
    assert get_suppression(connection, ADA, account="dentist") is None


@pytest.mark.quick
def test_export_and_import_keep_the_categories_that_people_left(connection: Connection, run: InProcessRunner) -> None:
    run("suppressions", "add", "bob@example.com", "--account", "gym")
    unsubscribe(connection, ADA, "news", account="gym")
    # A provider's file has this word under the same heading, as a type.
    unsubscribe(connection, ZOE, "spam")
    unsubscribe(connection, "=cem@example.com", "news")
    unsubscribe(connection, ADA, "offers")
    resubscribe(connection, ADA, "offers")
    before = [connection.execute(query).fetchall() for query in (CHOICES, ENTRIES)]
    tokens = [token for (token,) in connection.execute("SELECT token FROM email_subscriptions")]

    exported = run("suppressions", "export").out
    connection.execute("DELETE FROM email_suppressions; DELETE FROM email_subscriptions")
    first, second = (run("suppressions", "import", "-", "--json", stdin=exported).json for _ in range(2))

    assert [connection.execute(query).fetchall() for query in (CHOICES, ENTRIES)] == before
    assert (first["added"], first["unsubscribed"]) == (1, 3)
    assert (second["unsubscribed"], second["already_unsubscribed"]) == (0, 3)
    assert not any(token.hex[:8] in exported for token in tokens)


def test_import_keeps_the_link_and_applies_the_account_option(connection: Connection, run: InProcessRunner) -> None:
    unsubscribe(connection, ADA, "news", account="gym")
    resubscribe(connection, ADA, "news", account="gym")
    tokens = connection.execute("SELECT token FROM email_subscriptions").fetchall()

    run("suppressions", "import", "-", "--account", "gym", stdin=f"Category,Kind,Email\nnews,Unsubscribed,{ADA}")

    assert get_unsubscribed_categories(connection, ADA, account="gym") == {"news"}
    assert connection.execute("SELECT token FROM email_subscriptions").fetchall() == tokens


@pytest.mark.parametrize(
    ("text", "options", "problem"),
    [
        (f"email,kind,category\n{ADA},unsubscribed,March News", [], "line 2: the category must"),
        (f"email,kind,account\n{ADA},complaint,Acme Inc", [], "line 2: the account must"),
        (f"email,kind,account,Account\n{ADA},complaint,a,b", [], "several columns headed account"),
        (f"email,kind,category\n{ADA},complaint,news", [], "category = news"),
        (f"email,kind,category,account\n{ADA},unsubscribed,news,gym", ["--account", "dentist"], "the account gym"),
    ],
)
def test_unclear_row_imports_nothing(
    connection: Connection, run: InProcessRunner, text: str, options: list[str], problem: str
) -> None:
    result = run("suppressions", "import", "-", *options, stdin=text)

    assert result.code == 2
    assert problem in result.err
    assert [connection.execute(query).fetchall() for query in (CHOICES, ENTRIES)] == [[], []]


def test_addresses_are_entered_with_names(connection: Connection, run: InProcessRunner) -> None:
    typed = 'f@x.example, Gil <g@x.example>; "Öz, h@y.example; Hal" <h@x.example>, Yılmaz, Ida <i@x.example>,'

    assert run("suppressions", "add", typed).code == 0

    assert [address for address, _ in connection.execute(ENTRIES)] == [f"{name}@x.example" for name in "fghi"]


@pytest.mark.parametrize("search", [ZOE, "Straße.example", "raß", "@xn--strae-oqa.example"])
def test_support_finds_an_international_address_and_its_categories(
    connection: Connection, run: InProcessRunner, database_url: str, search: str
) -> None:
    # These are candidates too, and fill the first page.
    run("suppressions", "add", ZOE, *(f"{name}@bücher.example" for name in "abc"))
    for address in (ZOE, "a@bücher.example", "b@bücher.example"):
        unsubscribe(connection, address, "newsletter", account="gym")
    support = {"OUTBOX_MAIL_DATABASE_URL": build_role_url("support", database_url)}

    result = run("suppressions", "list", "--search", search, "--limit", "1", **support)

    rows = [line.split() for line in result.out.splitlines() if "@" in line]
    assert [row[:2] for row in rows] == [[ZOE, "manual"], [ZOE, "gym"]]
    assert rows[1][2] == "newsletter"
    assert result.err == ""
