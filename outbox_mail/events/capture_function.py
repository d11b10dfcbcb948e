"""The trigger function that copies the keys of changed rows into ``outbox_sync_changes``.

Its arguments are the destination, the kind, the path, the type of change, the key column and the source of the account.
``sync/capture/triggers.py`` chooses them. A change to the function needs a migration.

It runs as its owner, and a producer may attach it to any table with any arguments. So it must never run that role's
code, or show it anything but keys:

- A key is converted with concat(), because a cast may be user-defined. Its column is not qualified, because ``t.name``
  would call the function ``name(t)`` if there were no such column.
- It refuses to run if a relation could stand in for a transition table that the trigger does not declare.
- It reads only a setting whose name has a dot, which excludes the server's own.

The column is found by its name, so that it obstructs no migration. If it is gone, the write must still succeed. A query
of ``pg_attribute`` cannot tell, because an older snapshot would still see the column. The block that asks instead
writes nothing, so its subtransaction takes no transaction id.

PostgreSQL plans a dynamic statement each time, which would double the cost of a save. A single row is therefore
inserted by a static statement, and the usual key column, ``id``, is also read by one.
"""

from typing import Any, Final

lazy from sqlalchemy import DDL, Connection, Table, event

CAPTURE_FUNCTION: Final = "outbox_sync_capture"

_CREATE_SQL: Final = """\
CREATE OR REPLACE FUNCTION {schema}outbox_sync_capture() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $capture$
DECLARE
    key_column text := pg_catalog.quote_ident(TG_ARGV[4]);
    account_source text := TG_ARGV[5];
    change_account text := CASE WHEN account_source IN ('', '*') THEN account_source
        WHEN account_source = 'schema' THEN CAST(TG_TABLE_SCHEMA AS text)
        WHEN pg_catalog.strpos(account_source, '.') > 0 THEN coalesce(
            nullif(pg_catalog.current_setting(account_source, true), ''), CASE WHEN TG_ARGV[2] <> '' THEN '*' END) END;
    change_due_at timestamptz := CASE WHEN change_account IS NULL THEN 'infinity' ELSE pg_catalog.now() END;
    select_keys text := 'SELECT CASE WHEN ' || key_column || ' IS NOT NULL THEN pg_catalog.concat(' || key_column
        || ') END FROM ';
    row_count bigint := 1001;
    total_count bigint := coalesce(nullif(pg_catalog.current_setting('outbox_sync.change_count', true), ''), '0');
    old_key text;
    new_key text;
    key text;
BEGIN
    IF TG_OP <> 'TRUNCATE' THEN
        IF pg_catalog.to_regclass('outbox_old') IS NOT NULL OR pg_catalog.to_regclass('outbox_new') IS NOT NULL THEN
            RAISE 'A Sync reserves the relation names outbox_old and outbox_new';
        ELSIF TG_OP = 'DELETE' THEN
            SELECT pg_catalog.count(*) INTO row_count FROM outbox_old;
        ELSE
            SELECT pg_catalog.count(*) INTO row_count FROM outbox_new;
        END IF;
        BEGIN
            IF row_count = 0 OR pg_catalog.has_column_privilege(TG_RELID, TG_ARGV[4], 'SELECT') IS NULL THEN
                RETURN NULL;
            END IF;
        EXCEPTION WHEN undefined_column THEN
            RETURN NULL;
        END;
    END IF;
    total_count := pg_catalog.set_config('outbox_sync.change_count', CAST(total_count + row_count AS text), true);

    IF row_count > 1 THEN
        EXECUTE 'INSERT INTO outbox_sync_changes (value, destination, kind, path, type, account, is_bulk, due_at)
            SELECT value, $1, $2, $3, $4, $5, $6, $7 FROM (SELECT DISTINCT pg_catalog.left(key, 500) COLLATE "C" FROM ('
            || CASE TG_OP WHEN 'INSERT' THEN select_keys || 'outbox_new' WHEN 'DELETE' THEN select_keys || 'outbox_old'
                WHEN 'UPDATE' THEN select_keys || 'outbox_new UNION ALL ' || select_keys || 'outbox_old'
                ELSE $$SELECT ''$$ END
            || ') keys (key) WHERE key IS NOT NULL) changed (value)'
        USING TG_ARGV[0], TG_ARGV[1], TG_ARGV[2], TG_ARGV[3], change_account, total_count > 1000, change_due_at;
    ELSE
        IF TG_OP <> 'INSERT' AND key_column = 'id' THEN
            SELECT pg_catalog.concat(id) INTO old_key FROM outbox_old WHERE id IS NOT NULL;
        ELSIF TG_OP <> 'INSERT' THEN
            EXECUTE select_keys || 'outbox_old' INTO old_key;
        END IF;
        IF TG_OP <> 'DELETE' AND key_column = 'id' THEN
            SELECT pg_catalog.concat(id) INTO new_key FROM outbox_new WHERE id IS NOT NULL;
        ELSIF TG_OP <> 'DELETE' THEN
            EXECUTE select_keys || 'outbox_new' INTO new_key;
        END IF;
        FOREACH key IN ARRAY ARRAY[old_key, nullif(new_key, old_key)] LOOP
            CONTINUE WHEN key IS NULL;
            INSERT INTO outbox_sync_changes (value, destination, kind, path, type, account, is_bulk, due_at)
            VALUES (pg_catalog.left(key, 500), TG_ARGV[0], TG_ARGV[1], TG_ARGV[2], TG_ARGV[3], change_account,
                total_count > 1000, change_due_at);
        END LOOP;
    END IF;
    PERFORM pg_catalog.pg_notify('outbox_mail_doorbell', 'outbox_sync_changes') FROM outbox_relay_state WHERE asleep;
    RETURN NULL;
END $capture$"""

# A temporary table must not come before the outbox's schema. Default privileges may have granted the function.
_SECURE_SQL: Final = """\
DO $$
DECLARE
    target regproc := $name${schema}outbox_sync_capture$name$;
    holder regrole;
BEGIN
    EXECUTE concat('ALTER FUNCTION ', target, ' SET search_path = pg_catalog, ',
        (SELECT CAST(pronamespace AS regnamespace) FROM pg_proc WHERE oid = target), ', pg_temp');
    EXECUTE concat('REVOKE ALL ON FUNCTION ', target, ' FROM PUBLIC');
    FOR holder IN SELECT grantee FROM pg_proc p, pg_default_acl, aclexplode(defaclacl)
        WHERE p.oid = target AND defaclrole = proowner AND defaclobjtype = 'f' AND grantee NOT IN (0, proowner)
    LOOP
        EXECUTE concat('REVOKE ALL ON FUNCTION ', target, ' FROM ', holder, ' CASCADE');
    END LOOP;
END $$"""


def define_capture_function(table: Table) -> None:
    """Create the function with ``table``. Drop it and its triggers with the table, or they would fail every write."""

    def execute(connection: Connection, sql: str) -> None:
        # schema_translate_map may have changed the table's schema.
        schema = connection.schema_for_object(table)
        prefix = f"{connection.dialect.identifier_preparer.quote_schema(schema)}." if schema else ""
        connection.execute(DDL(sql.replace("{schema}", prefix)))  # type: ignore[no-untyped-call]

    @event.listens_for(table, "after_create")
    def create(_table: Table, connection: Connection, **_: Any) -> None:
        execute(connection, _CREATE_SQL)
        execute(connection, _SECURE_SQL)

    @event.listens_for(table, "after_drop")
    def drop(_table: Table, connection: Connection, **_: Any) -> None:
        execute(connection, f"DROP FUNCTION IF EXISTS {{schema}}{CAPTURE_FUNCTION}() CASCADE")
