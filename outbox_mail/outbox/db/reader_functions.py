"""Creates the functions through which a role runs one fixed statement on columns that it may not otherwise use."""

import textwrap


def build_reader_function_sql(
    signature: str, columns: str, query: str, *, role: str, comment: str, volatility: str = "STABLE"
) -> str:
    """Return PL/pgSQL that lets ``role`` run a query as the owner. ``format()`` gives the query the schema's name."""
    # Default privileges may grant a new function to any role, so the first run revokes every grant. Later runs keep
    # those of other role prefixes, and those made by hand.
    return f"""\
-- {comment}
DECLARE
    place regnamespace := (SELECT relnamespace FROM pg_class WHERE oid = 'outbox_event_deliveries'::regclass);
    target text := place || '.{signature}';
    is_new boolean := to_regprocedure(target) IS NULL;
    body text := format($query$
{textwrap.indent(query, " " * 8)}$query$, place);
    holder regrole;
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION %s RETURNS TABLE ({columns})
        LANGUAGE sql {volatility} SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS %L', target, body);
    FOR holder IN SELECT grantee FROM pg_proc, aclexplode(proacl)
        WHERE is_new AND oid = to_regprocedure(target) AND grantee NOT IN (0, proowner)
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %s FROM %s CASCADE', target, holder);
    END LOOP;
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC', target);
    EXECUTE format('GRANT EXECUTE ON FUNCTION %s TO {role}', target);
END;"""
