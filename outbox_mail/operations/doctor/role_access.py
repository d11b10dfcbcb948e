"""Check that the current database role has the access that a worker needs, and that public roles have none."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.operations.doctor.finding import CheckResult, report_problem, report_warning
from outbox_mail.operations.schema.grants import DATABASE_ROLES, list_granted_tables
from outbox_mail.operations.schema.public_access import find_public_access

_MISSING_PRIVILEGES_SQL: Final = """
    SELECT DISTINCT privilege || ' ON ' || table_name
    FROM unnest(%s::text[], %s::text[], %s::text[]) needed (privilege, table_name, column_name)
        LEFT JOIN pg_attribute ON attrelid = to_regclass(table_name) AND attname = column_name
    WHERE NOT CASE column_name WHEN '' THEN has_table_privilege(to_regclass(table_name), privilege)
        ELSE has_column_privilege(attrelid, attnum, privilege) END
    ORDER BY 1"""

# Role 0 in a policy stands for PUBLIC.
_HIDDEN_TABLES_SQL: Final = """
    SELECT name FROM unnest(%s::text[]) name
    WHERE row_security_active(to_regclass(name)) AND NOT EXISTS (
        SELECT FROM pg_policy, unnest(polroles) member
        WHERE polrelid = to_regclass(name) AND polpermissive
            AND CASE member WHEN 0 THEN true ELSE pg_has_role(member, 'USAGE') END)"""
_LISTED_PRIVILEGES: Final = 5
_WORKERS_OWN_PRIVILEGE: Final = "INSERT ON outbox_minutes"
"""A privilege that no other component's role has."""


def check_privileges(connection: Connection[Any]) -> list[CheckResult]:
    """Report the privileges of a worker that this role lacks. That is a problem if it is a worker's role."""
    missing = list_missing_privileges(connection)
    if not missing:
        return []
    listed = ", ".join(missing[:_LISTED_PRIVILEGES])
    if len(missing) > _LISTED_PRIVILEGES:
        listed += f" and {len(missing) - _LISTED_PRIVILEGES} more"
    report = report_warning if _WORKERS_OWN_PRIVILEGE in missing else report_problem
    return [
        report(
            "privileges",
            f"this role cannot run a worker, because it lacks {listed}",
            "Run the SQL from outbox-mail migrate --roles as the owner of the tables, and grant outbox_worker to this "
            "role. If workers use another role, run doctor as that role",
        )
    ]


def list_missing_privileges(connection: Connection[Any]) -> list[str]:
    """Return the table privileges of the worker role that the current role lacks, such as ``DELETE ON a_table``."""
    known_tables = set(list_granted_tables())
    privileges: list[str] = []
    tables: list[str] = []
    columns: list[str] = []
    for grant in DATABASE_ROLES["worker"].grants:
        for privilege in grant.privileges.split(", "):
            for table in known_tables.intersection(grant.tables):
                for column in grant.columns or ("",):
                    privileges.append(privilege)
                    tables.append(table)
                    columns.append(column)
    return [missing for (missing,) in connection.execute(_MISSING_PRIVILEGES_SQL, [privileges, tables, columns])]


def check_row_security(connection: Connection[Any]) -> list[CheckResult]:
    """Report the outbox tables that look empty to this role, because no row-level security policy applies to it."""
    tables = [name for (name,) in connection.execute(_HIDDEN_TABLES_SQL, [list_granted_tables()])]
    if not tables:
        return []
    return [
        report_problem(
            "row security",
            f"no policy lets this role see any row of {', '.join(tables)}",
            "As the owner, add a policy for the outbox-mail roles, or revoke any public access to these tables and "
            "run ALTER TABLE … DISABLE ROW LEVEL SECURITY",
            "row-level security hides the outbox tables",
        )
    ]


def check_public_access(connection: Connection[Any]) -> list[CheckResult]:
    """Report a problem if every role, or a role of a public HTTP API, can read or write the outbox tables."""
    access = find_public_access(connection)
    if not access:
        return []
    advice = f"Give your programs the roles from outbox-mail migrate --roles, and run as the owner: {access.revoke_sql}"
    return [report_problem("public access", access.description, advice, "public roles can access the outbox tables")]
