"""Render the subjects of stored emails for lists and for the search index, with sensitive parameters masked."""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import APPLICATION_CANCEL_CODE, MAX_SUBJECT_CHARS, PRERENDERED_NAMES
from outbox_mail.errors import (
    ConfigurationError,
    DatabaseUnavailableError,
    ErrorClass,
    OutboxMailError,
    TemplateError,
)
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.secrets.stored_parameters import SECRETS
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.manifest import Manifest
from outbox_mail.mail.templates.names import PRERENDERED_READABLE
from outbox_mail.mail.templates.sent_templates import build_templates_from_snapshot
from outbox_mail.mail.templates.storage import snapshots
from outbox_mail.operations.preview import build_message_preview
from outbox_mail.operations.row_loading import open_dict_cursor
from outbox_mail.outbox.cooperative import iterate_cooperatively

_MAX_PARAMETERS_BYTES: Final = 256 * 1024
_MAX_CPU_SECONDS: Final = 1.0
"""The CPU time that one list may spend on subjects. The remaining emails are listed without one."""
_MAX_INDEXING_CPU_SECONDS: Final = 3.0
"""The CPU time that one batch of the indexer may spend on subjects. An erasure waits for the batch."""
_INDEXING_CHUNK_SIZE: Final = 200
"""The number of emails whose parameters the indexer holds in memory."""
_VERSION_CACHE_SIZE: Final = 100
_CONTENT_SQL: Final = f"""
    SELECT id, template, template_version, parameters, parameter_types, locale, schema_version FROM {MAIL.table}
    WHERE id = ANY (%s) AND template NOT IN {PRERENDERED_NAMES}
        AND error_code IS DISTINCT FROM '{APPLICATION_CANCEL_CODE}'
        AND pg_column_size(parameters) <= {_MAX_PARAMETERS_BYTES}
    ORDER BY pg_column_size(parameters)"""
_MAX_PRERENDERED_BYTES: Final = 200_000_000
"""The content that PostgreSQL may read for one list. It reads all of an email's parameters to return the subject."""
_PRERENDERED_SQL: Final = f"""
    SELECT id, left(parameters ->> 'subject', {MAX_SUBJECT_CHARS}) AS subject FROM (
        SELECT id, parameters, sum(pg_column_size(parameters)) OVER (ORDER BY pg_column_size(parameters), id) AS bytes
        FROM {MAIL.table} WHERE id = ANY (%s) AND template = '{PRERENDERED_READABLE}') m
    WHERE CASE WHEN bytes <= {_MAX_PRERENDERED_BYTES} THEN parameters -> '{SECRETS}' -> 'subject' IS NULL END"""
_ALL_PRERENDERED_SQL: Final = f"""
    SELECT id, left(parameters ->> 'subject', {MAX_SUBJECT_CHARS}) AS subject FROM {MAIL.table}
    WHERE id = ANY (%s)
        AND CASE WHEN template = '{PRERENDERED_READABLE}' THEN parameters -> '{SECRETS}' -> 'subject' IS NULL END"""


class SubjectRenderer:
    """Renders each subject with the template version that was sent. Reuse an instance, because it caches versions."""

    def __init__(
        self,
        connect: Callable[[], AbstractContextManager[Connection[Any]]],
        get_templates: Callable[[], Templates],
        hook: str | None = None,
    ) -> None:
        self._connect, self._get_templates, self._hook = connect, get_templates, hook
        self._get_version = lru_cache(_VERSION_CACHE_SIZE)(self._load_version)

    def render(self, ids: Sequence[UUID]) -> dict[UUID, str]:
        """Return the subjects of the given emails by id.

        An email is omitted if it is pre-rendered and secret, has very large parameters or cannot be rendered.
        """
        with self._connect() as connection, open_dict_cursor(connection) as cursor:
            rows = cursor.execute(_CONTENT_SQL, [list(ids)]).fetchall()
            stored = cursor.execute(_PRERENDERED_SQL, [list(ids)]).fetchall()
        subjects = {row["id"]: row["subject"] for row in stored if row["subject"] is not None}
        deadline = time.thread_time() + _MAX_CPU_SECONDS
        for row in rows:
            if time.thread_time() > deadline:
                break
            # Rows inserted with plain SQL can hold anything. The email's own page explains why it cannot be shown.
            with suppress(OutboxMailError, LookupError, ValueError, TypeError, RecursionError):
                subjects[row["id"]] = self._render_row(row)
        return subjects

    def render_for_index(self, ids: Sequence[UUID]) -> dict[UUID, str]:
        """Return the subjects of the given emails by id, with an empty string if lists show none.

        An email is omitted if a later attempt may succeed, because the templates were unavailable or time ran out.
        """
        subjects: dict[UUID, str] = {}
        deadline = time.thread_time() + _MAX_INDEXING_CPU_SECONDS
        for start in range(0, len(ids), _INDEXING_CHUNK_SIZE):
            if time.thread_time() > deadline:
                break
            chunk = list(ids[start : start + _INDEXING_CHUNK_SIZE])
            with self._connect() as connection, open_dict_cursor(connection) as cursor:
                stored = cursor.execute(_ALL_PRERENDERED_SQL, [chunk]).fetchall()
                subjects |= dict.fromkeys(chunk, "")
                subjects |= {row["id"]: row["subject"] for row in stored if row["subject"] is not None}
                # Iterating decodes one row's parameters at a time, which takes as long as rendering its subject.
                for row in iterate_cooperatively(cursor.execute(_CONTENT_SQL, [chunk])):
                    subject = None
                    if time.thread_time() <= deadline:
                        subject = self._render_row_for_index(row)
                    if subject is None:
                        del subjects[row["id"]]
                    else:
                        subjects[row["id"]] = subject
        return subjects

    def _render_row_for_index(self, row: Mapping[str, Any]) -> str | None:
        """Return the subject, an empty string if it cannot be rendered, or None if the templates are unavailable."""
        try:
            return self._render_row(row)
        except ConfigurationError, DatabaseUnavailableError:
            return None
        except TemplateError as error:
            if error.error_class is ErrorClass.PERMANENT or error.code == "template_not_found":
                return ""
            return None
        except OutboxMailError, LookupError, ValueError, TypeError, RecursionError:
            return ""

    def _render_row(self, row: Mapping[str, Any]) -> str:
        templates, manifest = None, None
        if row["template_version"]:
            with suppress(LookupError):
                templates = self._get_version(row["template_version"])
        if templates is None:
            templates = self._get_templates()
        else:
            manifest = self._find_current_manifest(row["template"])
        request = build_message_preview(templates, row, current_manifest=manifest)
        return templates.render_subject(
            request.template, request.parameters, locale=request.locale, schema_version=request.schema_version
        )

    def _find_current_manifest(self, name: str) -> Manifest | None:
        """Return the template's current manifest, or None if the template is no longer available.

        Raises ``TemplateError`` if the manifest is broken, because it might mark any parameter as sensitive.
        """
        try:
            return self._get_templates().get_manifest(name)
        except ConfigurationError:
            return None
        except TemplateError as error:
            if error.code != "template_not_found" and error.error_class is ErrorClass.PERMANENT:
                raise
            return None

    def _load_version(self, version: UUID) -> Templates:
        """Load a stored template version. Raises ``LookupError`` if it is missing, so that a miss is not cached."""
        with self._connect() as connection:
            snapshot = snapshots.load_snapshot(connection, version)
        if snapshot is None:
            raise LookupError(version)
        return build_templates_from_snapshot(snapshot, self._hook)
