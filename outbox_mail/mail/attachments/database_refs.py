"""References to the files in the ``email_outbox_files`` table."""

from uuid import UUID

DATABASE_REF_PREFIX = "database://attachments/"


def build_database_ref(file_id: UUID) -> str:
    """Return the ``storage_ref`` of the file with this id."""
    return f"{DATABASE_REF_PREFIX}{file_id}"


def parse_database_ref(ref: str) -> UUID | None:
    """Return the id that a ``storage_ref`` names, or ``None`` if it does not refer to the table."""
    try:
        file_id = UUID(ref.removeprefix(DATABASE_REF_PREFIX))
    except ValueError:
        return None
    # References are compared as text, so a file must have only one spelling.
    return file_id if build_database_ref(file_id) == ref else None
