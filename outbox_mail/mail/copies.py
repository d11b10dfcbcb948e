"""The idempotency keys of the copies that ``resend`` makes, which name the original."""

from uuid import UUID


def build_copy_key(original: UUID, hex_digest: str) -> str:
    """Return the idempotency key of a copy. The digest distinguishes the copies of one email."""
    return f"resend:{original}:{hex_digest}"


def build_has_unsent_copy_sql(id_sql: str) -> str:
    """Return a SQL condition that is true if the email with this id has a copy that is not SENT.

    A FAILED copy counts, because an operator can requeue or resend it.
    """
    # Retention asks this for every FAILED row, and one probe of the keys' B-tree is cheaper than one of the audit
    # log's GIN index. LIKE could not use the index, but "g" sorts after the hexadecimal digits. ORDER BY and IS TRUE
    # keep the planner on that index.
    prefix = f"'resend:' || {id_sql}::text || ':'"
    return f"""((SELECT true FROM email_messages c
        WHERE c.idempotency_key > ({prefix}) AND c.idempotency_key < ({prefix} || 'g') AND (c.status <> 'SENT') IS TRUE
        ORDER BY c.idempotency_key LIMIT 1) IS TRUE)"""
