"""Check the attachment stores, and look for files that should have been deleted together with their messages."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import AttachmentError, ConfigurationError
from outbox_mail.mail.attachments.database_refs import DATABASE_REF_PREFIX
from outbox_mail.mail.attachments.stores import AttachmentStores
from outbox_mail.operations.doctor.finding import CheckResult, pluralize, report_ok, report_problem, report_warning
from outbox_mail.settings import Settings
from outbox_mail.text import format_quantity, format_size

_ADVICE: Final = {
    "attachment_not_owned": "To have these files deleted once no message uses them, add their folder to "
    "OUTBOX_MAIL_OWNED_STORES. Otherwise, do not mark them as owned, and delete their rows from email_files_to_remove",
    "attachment_store_unavailable": "Give the workers write access, so that they can remove stored files. An empty "
    "folder is treated as an unmounted volume: if yours is meant to be empty, add any file to it",
    "attachment_forbidden": "Add the files' folder to OUTBOX_MAIL_ATTACHMENT_STORES, or delete their rows from "
    "email_files_to_remove",
}
"""The suggested fix for each error code that can be recorded when an attachment file is not deleted."""
_DEFAULT_ADVICE: Final = (
    "Check that the attachment store is working. To stop trying to remove these files, "
    "delete their rows from the email_files_to_remove table"
)
_DATABASE_ADVICE: Final = "Let the workers delete from email_outbox_files: outbox-mail migrate --roles"


def check_attachment_stores(settings: Settings) -> CheckResult:
    """Check that each attachment store is readable, and that this process can delete the outbox's files from it."""
    try:
        stores = AttachmentStores(settings.attachment_stores, owned=settings.owned_stores)
    except ConfigurationError as error:
        return report_problem("attachment stores", str(error), "Fix OUTBOX_MAIL_ATTACHMENT_STORES")
    read_only = []
    for store in stores.allowed_folders:
        try:
            stored = next(stores.list_managed_files(store, 0), None)
            if stored and not stores.can_remove(stored):
                read_only.append(store)
        except AttachmentError as error:
            return report_problem(
                "attachment stores",
                str(error),
                "Make the attachment store readable. Emails with attachments are retried until this is fixed",
            )
    if read_only:
        return report_warning(
            "attachment stores",
            f"the outbox stored files in {', '.join(read_only)}, but this process cannot remove them",
            "Only workers need to remove these files. If doctor shows the same warning in a worker's environment, "
            "give the workers write access",
        )
    if not stores.allowed_folders:
        return report_ok("attachment stores", "not configured: attachments are kept in the database")
    return report_ok("attachment stores", f"{format_quantity(len(stores.allowed_folders), 'store')} can be read")


def check_leftover_files(connection: Connection[Any], settings: Settings) -> list[CheckResult]:
    """Warn about attachment files that the retention job did not delete.

    A file is left behind if deleting it failed, or if the outbox is not allowed to delete it.
    """
    rows = connection.execute(
        """SELECT error_code, starts_with(storage_ref, %s), count(*), min(storage_ref) FROM email_files_to_remove
            WHERE error_code IS NOT NULL GROUP BY 1, 2 ORDER BY 3 DESC""",
        [DATABASE_REF_PREFIX],
    ).fetchall()
    if not rows and settings.attachment_stores:
        return [report_ok("owned files", "no leftover files")]
    warnings = []
    for code, is_in_database, count, example in rows:
        details = f"{count} {pluralize(count, 'file was', 'files were')} not removed ({code}), for example {example}"
        if is_in_database:
            warnings.append(report_warning("owned files", details, _DATABASE_ADVICE))
        elif settings.attachment_stores:
            warnings.append(report_warning("owned files", details, _ADVICE.get(code, _DEFAULT_ADVICE)))
    return warnings


def check_files_table(connection: Connection[Any], _settings: Settings) -> list[CheckResult]:
    """Report the disk space that the attachments in the database use."""
    [(size_bytes,)] = connection.execute("SELECT pg_total_relation_size('email_outbox_files'::regclass)").fetchall()
    return [report_ok("files table", f"email_outbox_files uses {format_size(size_bytes)}")]


CHECKS: Final = (check_files_table, check_leftover_files)
