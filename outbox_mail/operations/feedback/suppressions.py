"""Query and edit the suppression list. Audit log entries contain counts, and never addresses.

An entry that applies to one account is stored under that account's own name for the address. See ``own_names``.
"""

import string
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import UsageError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.feedback.model import normalize_recipient
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.actor_validation import validate_actor, validate_reason
from outbox_mail.operations.filters import Moment, build_timestamp_parameters, build_timestamp_sql
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.own_names import (
    build_owner_sql,
    build_visible_name_sql,
    find_owner,
    to_stored_name,
    to_visible_name,
)
from outbox_mail.outbox.records import sanitize_error_text

_BATCH_SIZE: Final = 5000
_ADDRESS: Final = build_visible_name_sql("address")
_ACCOUNT: Final = build_owner_sql("address")
_ADD_SQL: Final = """INSERT INTO email_suppressions AS s (address, reason, source)
    SELECT address, reason, %s FROM unnest(%b::text[], %b::text[]) AS added (address, reason)
    ON CONFLICT (address) DO UPDATE SET reason = excluded.reason
        WHERE %s AND s.reason = 'complaint' AND excluded.reason <> 'complaint'
    RETURNING s.xmax = 0 AS is_new"""


class SuppressionKind(StrEnum):
    """The cause of a suppression. Essential emails are still sent after a complaint, which includes an opt-out."""

    HARD_BOUNCE = "hard_bounce"
    COMPLAINT = "complaint"
    MANUAL = "manual"


@dataclass(frozen=True, slots=True)
class Suppression:
    """One address on the suppression list."""

    address: str
    kind: SuppressionKind
    source: str
    """The name of the provider that reported the address, or ``operator`` or ``import``."""
    created_at: datetime
    account: str | None = None
    """The only account whose emails are suppressed, or None if all are."""

    @property
    def key(self) -> str:
        """The entry's primary key, which must not be shown."""
        return to_stored_name(self.account, self.address)


def parse_suppression_address(text: str) -> str:
    """Return the address in the form that the list stores. Raise ``MailboxError`` if it is invalid."""
    return normalize_recipient(parse_mailbox(text).envelope)


def list_suppressions(
    connection: Connection[Any],
    *,
    search: str = "",
    kind: SuppressionKind | None = None,
    source: str | None = None,
    since: Moment | None = None,
    account: str | None = None,
    only_shared: bool = False,
    after: str = "",
    limit: int = 100,
) -> list[Suppression]:
    """Return one page of suppressions, ordered by key.

    ``search`` is all or part of an address, and ``after`` is the last key of the previous page.
    """
    parameters = {
        "search": build_lookup_key(search),
        "kind": kind and str(kind),
        "source": source and sanitize_error_text(source),
        "after": after,
        "account": account,
        "limit": limit,
        **build_timestamp_parameters("since", since),
    }
    conditions = ["address > %(after)s"]
    if search:
        conditions.append(f"strpos({_ADDRESS}, %(search)s) > 0")
    if account is not None:
        conditions.append(f"{_ACCOUNT} = %(account)s")
    if only_shared:
        conditions.append(f"{_ACCOUNT} IS NULL")
    if kind:
        conditions.append("reason = %(kind)s")
    if source is not None:
        conditions.append("source = %(source)s")
    if since is not None:
        conditions.append(f"created_at >= {build_timestamp_sql('since')}")
    rows = connection.execute(
        f"""SELECT address, reason, source, created_at FROM email_suppressions
            WHERE {" AND ".join(conditions)} ORDER BY address LIMIT %(limit)s""",
        parameters,
    )
    return [_build_entry(*row) for row in rows]


def _build_entry(key: str, reason: str, source: str, created_at: datetime) -> Suppression:
    return Suppression(to_visible_name(key), SuppressionKind(reason), source, created_at, find_owner(key))


def has_account_entries(connection: Connection[Any]) -> bool:
    """Return whether any entry applies to one account only."""
    return connection.execute(f"SELECT FROM email_suppressions WHERE {_ACCOUNT} IS NOT NULL LIMIT 1").rowcount > 0


def iter_suppressions(connection: Connection[Any], **filters: Any) -> Iterator[Suppression]:
    """Yield every suppression that matches the filters of ``list_suppressions()``, reading one page at a time."""
    after = ""
    while page := list_suppressions(connection, after=after, limit=_BATCH_SIZE, **filters):
        yield from page
        after = page[-1].key


def export_suppressions(connection: Connection[Any], *, by: str | None, reason: str | None) -> Iterator[Suppression]:
    """Record an export in the audit log, and return an iterator over the whole list."""
    _add_audit_entry(connection, "export_suppressions", validate_actor(by), validate_reason(reason), {})
    return iter_suppressions(connection)


def add_suppressions(
    connection: Connection[Any],
    addresses: Iterable[str],
    *,
    kind: SuppressionKind = SuppressionKind.MANUAL,
    by: str | None,
    reason: str | None,
) -> int:
    """Suppress the addresses, and return how many entries were added or changed.

    Raises ``UsageError`` and adds nothing if any address is invalid.
    """
    entries = parse_suppression_entries(addresses, kind)
    return store_suppressions(connection, entries, source="operator", by=by, reason=reason)


def parse_suppression_entries(addresses: Iterable[str], kind: SuppressionKind) -> list[tuple[str, SuppressionKind]]:
    """Pair each address, in its stored form, with ``kind``. Raises ``UsageError`` if an address is invalid."""
    entries = []
    for position, text in enumerate(addresses, start=1):
        try:
            entries.append((parse_suppression_address(text), kind))
        except MailboxError as error:
            raise UsageError(f"address {position}", error.problem, "Correct it or leave it out") from None
    return entries


def store_suppressions(
    connection: Connection[Any], entries: Iterable[tuple[str, SuppressionKind]], **options: Any
) -> int:
    """Call ``merge_suppressions()``, and return how many entries were added or changed."""
    return sum(merge_suppressions(connection, entries, **options))


def merge_suppressions(
    connection: Connection[Any],
    entries: Iterable[tuple[str, SuppressionKind]],
    *,
    source: str,
    by: str | None,
    reason: str | None,
    strengthen: bool = True,
    ignored_rows: Mapping[str, int] | None = None,
    account: str | None = None,
) -> tuple[int, int]:
    """Store parsed addresses in one transaction, and return the numbers of added and of strengthened entries.

    An existing entry changes only if ``strengthen`` is true, the entry is a complaint, and the new kind also blocks
    essential emails. It keeps its source and time, so that undoing an import by those filters does not remove the
    complaint. ``ignored_rows`` are an import's other counts, for the audit log. With ``account``, the entries apply
    only to that account's emails.
    """
    actor, note = validate_actor(by), validate_reason(reason)
    kinds: dict[str, SuppressionKind] = {}
    for address, kind in entries:
        key = address if find_owner(address) else to_stored_name(account, address)
        if kinds.get(key, SuppressionKind.COMPLAINT) is SuppressionKind.COMPLAINT:
            kinds[key] = kind
    added = changed = 0
    with connection.transaction():
        for batch in _split_into_batches(kinds):
            reasons = [kinds[each].value for each in batch]
            rows = connection.execute(_ADD_SQL, [source, batch, reasons, strengthen]).fetchall()
            added += sum(is_new for (is_new,) in rows)
            changed += len(rows)
        about = {"addresses": changed, "source": source, "given": Counter(kind.value for kind in kinds.values())}
        about |= {cause: count for cause, count in (ignored_rows or {}).items() if count}
        _add_audit_entry(connection, "suppress", actor, note, about)
    if changed >= _BATCH_SIZE:
        # Workers keep a query plan for a small table until it is analyzed. PostgreSQL skips this unless the role owns
        # the table, which leaves it to autovacuum.
        connection.execute("ANALYZE (SKIP_LOCKED) email_suppressions")
    return added, changed - added


def remove_suppressions(
    connection: Connection[Any], addresses: Iterable[str], *, by: str | None, reason: str | None
) -> int:
    """Remove the addresses from the list for all accounts, in one transaction. Return the number of entries."""
    keys = find_entry_keys(connection, map(build_lookup_key, addresses))
    return remove_entries(connection, keys, by=by, reason=reason)


def remove_entries(connection: Connection[Any], keys: Iterable[str], *, by: str | None, reason: str | None) -> int:
    """Remove the entries with these keys in one transaction, and return how many there were."""
    actor, note = validate_actor(by), validate_reason(reason)
    removed = 0
    with connection.transaction():
        for batch in _split_into_batches(set(keys)):
            removed += connection.execute("DELETE FROM email_suppressions WHERE address = ANY (%b)", [batch]).rowcount
        if removed:
            _add_audit_entry(connection, "unsuppress", actor, note, {"addresses": removed})
    return removed


def find_entry_keys(connection: Connection[Any], addresses: Iterable[str], account: str | None = None) -> set[str]:
    """Return the keys of the entries for results of ``build_lookup_key()``, of one account or else of any or none."""
    return {each.key for each in find_entries(connection, addresses) if account in {None, each.account}}


def find_entries(connection: Connection[Any], addresses: Iterable[str]) -> list[Suppression]:
    """Return the shared entries and those of all accounts, for results of ``build_lookup_key()``."""
    # The index cannot find an address among all accounts, so the table is read once.
    rows = connection.execute(
        f"""SELECT address, reason, source, created_at FROM email_suppressions
            WHERE {_ADDRESS} IN (SELECT unnest(%b::text[])) ORDER BY address""",
        [list(addresses)],
    )
    return [_build_entry(*row) for row in rows]


def explain_typos(connection: Connection[Any], keys: Iterable[str], account: str | None = None) -> dict[str, str]:
    """Return a hint for each address that is invalid, or one typo away from an entry that applies to ``account``."""
    hints, corrections = {}, {}
    for key in keys:
        try:
            parse_suppression_address(key)
        except MailboxError:
            hints[key] = "It is not a valid address."
        else:
            corrections[key] = _list_typo_corrections(key) - {key}
    if not corrections:
        return hints
    entries = find_entries(connection, set().union(*corrections.values()))
    listed = {each.address for each in entries if account is None or each.account in {None, account}}
    for key, candidates in corrections.items():
        if similar := candidates & listed:
            hints[key] = f"Did you mean {min(similar)}?"
    return hints


def _list_typo_corrections(text: str) -> set[str]:
    """Return the texts that result from removing, adding or replacing one character, or swapping two neighbours."""
    corrections = set()
    for index in range(len(text) + 1):
        before, character, after = text[:index], text[index : index + 1], text[index + 1 :]
        corrections.add(before + after)
        corrections.add(before + after[:1] + character + after[1:])
        for other in string.ascii_lowercase + string.digits + ".-_+":
            corrections.add(before + other + character + after)
            corrections.add(before + other + after)
    return corrections


def build_lookup_key(text: str) -> str:
    """Return an address, or part of one, in the form that the list stores."""
    try:
        return parse_suppression_address(text)
    except MailboxError:
        # Providers also report invalid addresses, and a search may be only part of an address.
        return normalize_recipient(sanitize_error_text(text))


def _split_into_batches(addresses: Iterable[str]) -> Iterator[Sequence[str]]:
    # Concurrent transactions that lock rows in the same order cannot deadlock.
    ordered = sorted(addresses)
    for start in range(0, len(ordered), _BATCH_SIZE):
        yield ordered[start : start + _BATCH_SIZE]


def _add_audit_entry(connection: Connection[Any], action: str, by: str, reason: str, about: dict[str, Any]) -> None:
    audit_log.add_entry(connection, MAIL, action, by=by, reason=reason, about=about)
