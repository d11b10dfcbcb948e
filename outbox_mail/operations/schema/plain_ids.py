"""Find the accounts whose names revision 0027 would convert, and stop unless an operator has confirmed that.

The search and the text are in the revision, because its printed SQL must also stop. Running the search before any
other pending revision means that none of their locks is held while it reads the tables.
"""

from collections.abc import Callable, Sequence
from functools import cache
from runpy import run_path
from typing import Any, Final

from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.migrations_folder import find_migrations_folder
from outbox_mail.outbox.db.schema_location import QueryRunner

CONVERSION_VERSION: Final = "0027"


class PlainIdsError(MigrationError):
    """Raised when stored messages have plain account ids, and no operator has confirmed their conversion."""

    def __init__(self, accounts: Sequence[str]) -> None:
        self.accounts = list(accounts)
        revision = _load_revision()
        self.lines: list[str] = [revision["FOUND"] + ", ".join(accounts) + ".", *revision["STEPS"].splitlines()]
        """The accounts and the steps, one line each."""
        super().__init__(" ".join(self.lines))


def get_search_sql() -> str:
    """Return the statement that searches for plain ids, and remembers the result until its transaction ends."""
    return str(_load_revision()["FIND_PLAIN_IDS"])


def check_plain_ids(execute: Callable[[str], object], run_query: QueryRunner, *, is_confirmed: bool = False) -> None:
    """Raise ``PlainIdsError`` if stored messages have plain ids, or let this transaction convert them if confirmed."""
    execute(get_search_sql())
    accounts = run_query("SELECT unnest(current_setting('outbox_mail.plain_ids')::text[])")
    if is_confirmed:
        run_query("SELECT set_config('outbox_mail.plain_ids_confirmed', 'true', true)")
    elif accounts:
        raise PlainIdsError(accounts)


@cache
def _load_revision() -> dict[str, Any]:
    return run_path(str(find_migrations_folder() / "versions" / f"{CONVERSION_VERSION}_give_accounts_their_names.py"))
