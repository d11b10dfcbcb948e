"""Released functions that the package does not call. ``compat/aliases.txt`` maps their original paths here."""

from __future__ import annotations

from dataclasses import replace

from outbox_mail.errors import ErrorClass
from outbox_mail.mail.feedback.classifier import BounceLabel
from outbox_mail.mail.feedback.model import FeedbackKind
from outbox_mail.mail.feedback.parsers.fields import resolve_kind
from outbox_mail.mail.providers.base import ComposedEmail, SendResult
from outbox_mail.mail.providers.http.error_rules import get_status_rule
from outbox_mail.mail.providers.quoted_secrets import build_email_redactor
from outbox_mail.net.http.refusals import get_retry_seconds
from outbox_mail.net.http.response import HttpResponse
from outbox_mail.operations.privacy.address_matcher import AddressMatcher
from outbox_mail.outbox.db.schema_location import QueryRunner
from outbox_mail.outbox.deliver.redaction import redact_send_result


def correct_bounce_kind(kind: FeedbackKind, status_code: str, reply: str) -> FeedbackKind:
    """Check a plug-in's hard bounce with the classifier, and return any other kind unchanged."""
    return resolve_kind(BounceLabel.HARD if kind is FeedbackKind.HARD_BOUNCE else kind, status_code, reply)


def classify_status(status: int) -> ErrorClass:
    """Return the error class for a non-2xx status."""
    return get_status_rule(status).error_class


def get_wait_seconds(response: HttpResponse, reset_header: str | None = None) -> float | None:
    """Return the delay that a response requests. ``reset_header`` is the full name of the API's reset header."""
    headers = {**response.headers, "own-reset": response.headers.get(reset_header or "", "")}
    return get_retry_seconds(replace(response, headers=headers), "own")


def redact_error(error: Exception, mail: ComposedEmail) -> None:
    """Mask the email's secrets in ``error``, in place."""
    redact = build_email_redactor(mail)
    error.args = tuple(redact(text) if isinstance(text, str) else text for text in error.args)


def redact_result(result: SendResult, mail: ComposedEmail) -> SendResult:
    """Return ``result`` without the email's secrets."""
    return redact_send_result(result, build_email_redactor(mail))


def build_address_patterns(address: str) -> dict[str, str]:
    """Return the query parameters for ``build_match_sql()``, which are PostgreSQL regular expressions.

    ``whole`` matches the address as a word, ``suffix`` at the end of a word, and ``part`` anywhere. Erasure itself
    uses ``load_address_matcher()``, which is more exact.
    """
    part = AddressMatcher(address).pattern
    suffix = rf"(?:{part})(?![[:alnum:]]|[[:alnum:]-]*\.[[:alnum:]])"
    start = r"(?:(?<![[:alnum:]_][.+'&-]?)|(?<=\\[nrt]|%[0-9a-f]{2}))"
    return {"part": part, "whole": start + suffix, "suffix": suffix}


def build_match_sql(column: str) -> str:
    """Return a SQL condition that is true if the column of the table ``t`` contains the address."""
    # The simple pattern is much faster, so it is tried first.
    return f"""CASE WHEN t."{column}"::text ~* %(part)s THEN t."{column}"::text ~* %(whole)s ELSE false END"""


def build_set_search_path_sql(run_query: QueryRunner, schema: str) -> str | None:
    """Return the ALTER DATABASE statement that adds a quoted schema name to the ``search_path``.

    Return None if the outbox tables are already found.
    """
    if list(run_query("SELECT to_regclass('email_messages') IS NOT NULL")) == [True]:
        return None
    database, path = run_query("SELECT unnest(ARRAY[quote_ident(current_database()), current_setting('search_path')])")
    return f"ALTER DATABASE {database} SET search_path = {path}, {schema}"
