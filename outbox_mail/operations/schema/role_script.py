"""The fixed parts of the script that ``outbox-mail migrate --roles`` prints, as format strings."""

from __future__ import annotations

from typing import Final

HEADER_SQL: Final = """\
-- Least-privilege roles for the components of outbox-mail. Run this as the owner of the tables, who must be allowed
-- to create roles on the first run. Run it again after each upgrade.
--
-- These roles cannot log in. Give each program its own login role and make that a member:
--     CREATE ROLE shop LOGIN PASSWORD '…' IN ROLE {prefix}producer;
--     GRANT {prefix}producer TO shop;    -- if the role already exists"""

BEGIN_GRANTS_SQL: Final = """\
DO $grants$
BEGIN

-- After a rollback, keep the privileges on the newer schema. The statements below would revoke those on new columns.
IF to_regclass('{version_table}') IS NOT NULL AND has_table_privilege('{prefix}worker', 'email_messages', 'SELECT') THEN
    IF EXISTS (SELECT FROM {version_table} WHERE version_num > '{version}') THEN
        RAISE NOTICE 'A newer release has migrated the outbox, so the privileges of the roles were left as they are.';
        RETURN;
    END IF;
END IF;"""

RECENT_GRANTS_SQL: Final = """\
-- These columns exist from migration 0017, and the services also run without them.
IF EXISTS (SELECT FROM pg_attribute WHERE attrelid = 'outbox_events'::regclass AND attname = 'replaced_types') THEN
{grants}
END IF;"""

CREATE_ROLES_SQL: Final = """\
DO $$
DECLARE
    part text;
    place oid := (SELECT relnamespace FROM pg_class WHERE oid = 'email_messages'::regclass);
BEGIN
    PERFORM pg_advisory_xact_lock({lock});
    FOREACH part IN ARRAY ARRAY[
        {roles}
    ] LOOP
        IF NOT EXISTS (SELECT FROM pg_roles WHERE rolname = part) THEN
            EXECUTE format('CREATE ROLE %I NOLOGIN', part);
        END IF;
        IF NOT has_schema_privilege(part, place, 'USAGE') THEN
            EXECUTE format('GRANT USAGE ON SCHEMA %s TO %I', place::regnamespace, part);
        END IF;
    END LOOP;
END $$;"""
