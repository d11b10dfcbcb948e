"""Warns if an account's event names one of its own entities that exists only as a shared entity.

The caller has probably forgotten ``Shared``. The event would neither wait for that entity nor receive its remote id.
"""

from collections.abc import Container, Generator, Iterable
from typing import Final

from outbox_mail.outbox.own_names import find_owner, to_visible_name
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.drivers import Rows, Statement
from outbox_mail.outbox.write.table_spec import Row
from outbox_mail.outbox.write.text_encoding import decode_array, encode_array

# At SERIALIZABLE, this read would make transactions that only name an entity fail those that emit for it. The LIMIT
# removes no row. It makes the planner expect one entity, which keeps the cost below the JIT threshold.
# An entity has a remote id but no counter after its account has moved from a plain id.
_EXISTING_SQL: Final = """
    SELECT requested.entity
    FROM (SELECT unnest((SELECT CAST(%(entities)s AS text[]))) AS entity LIMIT (SELECT NULL::bigint)) requested
    CROSS JOIN LATERAL (
        SELECT FROM (
            SELECT entity_type, entity_id FROM outbox_event_entities
            UNION ALL SELECT entity_type, entity_id FROM outbox_event_remote_ids) e
        WHERE e.entity_type = split_part(requested.entity, ':', 1)
            AND e.entity_id = substr(requested.entity, strpos(requested.entity, ':') + 1) LIMIT 1) e
    WHERE current_setting('transaction_isolation') <> 'serializable'"""


def list_own_related_entities(rows: Iterable[Row]) -> list[str]:
    """Return the accounts' own entities in the rows' ``requires`` and ``after``, each as a stored ``type:id``."""
    arrays = {row["related_entities"]: None for row in rows if "account" in row and "related_entities" in row}
    return list({entity: None for text in arrays for entity in decode_array(text) if find_owner(entity)})


def check_shared_entities(rows: Iterable[Row]) -> Generator[Statement, Rows]:
    """Warn about the rows that were just inserted. Only an account's event with related entities causes a query."""
    own = list_own_related_entities(rows)
    if own:
        found = yield Statement(_EXISTING_SQL, {"entities": encode_array([*own, *set(map(to_visible_name, own))])})
        warn_about_shared_entities(own, {entity for (entity,) in found})


def warn_about_shared_entities(own: Iterable[str], existing: Container[str]) -> None:
    """Warn once if one of the entities in ``own`` is not in ``existing``, but a shared one with its name is."""
    for entity in own:
        name = to_visible_name(entity)
        if entity not in existing and name in existing:
            type_, _, id_ = name.partition(":")
            warn_caller(
                f"requires or after: the account {find_owner(entity)} has no {type_} {id_}, but a shared one exists. "
                f"To wait for that one, pass Shared({type_!r}, {id_!r})"
            )
            return
