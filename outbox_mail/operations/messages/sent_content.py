"""Reconstruct a sent email from its stored parameters and the template version it was sent with."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cache, lru_cache, partial
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.constants import APPLICATION_CANCEL_CODE, PRERENDERED_NAMES
from outbox_mail.errors import AttachmentError, ConfigurationError, DeliveryError, ErrorClass, TemplateError
from outbox_mail.mail.secrets.stored_parameters import get_secret_names
from outbox_mail.mail.templates.names import PRERENDERED, PRERENDERED_READABLE, RESERVED_NAMES
from outbox_mail.operations.messages import queries
from outbox_mail.operations.messages.action_registry import APPLICATION_CANCEL_NOTICE
from outbox_mail.outbox.status import Status
lazy from outbox_mail.mail.attachments.content import LoadedAttachment
lazy from outbox_mail.mail.attachments.deserialize import parse_attachment_refs
lazy from outbox_mail.mail.compose.content import RenderedContent, TemplateSnapshot
lazy from outbox_mail.mail.from_address import load_dkim_key_ring
lazy from outbox_mail.mail.message import AttachmentRef
lazy from outbox_mail.mail.templates import Templates
lazy from outbox_mail.mail.templates.manifest import Manifest
lazy from outbox_mail.mail.templates.sent_templates import SentTemplate, load_sent_template
lazy from outbox_mail.mail.templates.storage.database_source import DatabaseSource
lazy from outbox_mail.mail.templates.storage.sources import open_template_sources
lazy from outbox_mail.mail.templates.storage.version import describe_rendering_libraries
lazy from outbox_mail.operations.messages.attachment_files import measure_attachments, open_stores
lazy from outbox_mail.operations.messages.prerendered_content import load_readable_content
lazy from outbox_mail.operations.preview import build_message_preview, build_standalone_html, compose_stored_email
lazy from outbox_mail.settings import Settings

OMISSION_NOTICE: Final = "Attachment omitted"
"""Starts the caveat for each attachment that an ``.eml`` file lacks."""
_VERSION_CACHE_SIZE: Final = 20
"""The number of template versions cached in memory."""
_PRERENDERED_NOTICE: Final = (
    "This email was pre-rendered by the application and may contain secrets, so its content is not shown"
)
_HIDDEN_VALUE_NOTICE: Final = (
    "The email cannot be shown, because its template calculates with a sensitive parameter, which is hidden. "
    "To show later emails with a placeholder, declare the parameter's type in template.toml"
)
_CURRENT_TEMPLATE_NOTICE: Final = "This preview uses the current template."


@dataclass(frozen=True, slots=True)
class SentContent:
    """The content that the recipient received, as far as it can be reconstructed."""

    subject: str | None
    """The subject line, or None if the content cannot be shown. In that case, the ``doubt`` field explains why."""
    html: str | None
    """The HTML body, with the template's images embedded for display in a browser."""
    text: str | None
    exact: bool
    """True if the content is identical to what was sent."""
    doubt: str
    """Sentences that explain why the content may differ from what was sent. Empty if it is exact."""
    attachments: Sequence[str] = ()
    """The attachments' file names."""
    to: Sequence[str] = ()
    """The recipients as they appear in the email."""
    sent_at: datetime | None = None
    attachment_sizes_bytes: Sequence[int | None] = ()
    """The size of each attachment, or None if its file cannot be found."""


class TemplateCache:
    """Caches the templates used to reconstruct emails. Reuse an instance so each template is loaded once."""

    def __init__(self, connection: Connection[Any], settings: Settings) -> None:
        self.has_hook = bool(settings.template_hook)
        self.load_current = cache(partial(_load_current_templates, connection, settings))
        """A function that returns the current templates, or raises ``ConfigurationError`` for invalid settings."""
        self._load_sent = lru_cache(_VERSION_CACHE_SIZE)(partial(_load_sent, connection, settings.template_hook))

    def find_sent_template(self, row: Mapping[str, Any]) -> SentTemplate | None:
        """Return the template version that a stored email refers to, or None if there is none."""
        if row["template_version"] is None:
            return None
        return self._load_sent(row["template_version"])

    def load_manifest(self, row: Mapping[str, Any]) -> Manifest:
        """Return the current settings of an email's template, or those of its snapshot if the template was removed."""
        try:
            return self.load_current().get_manifest(row["template"])
        except TemplateError as error:
            sent = self.find_sent_template(row)
            if sent is None or error.code != "template_not_found":
                raise
            return sent.templates.get_manifest(row["template"])


def reconstruct_content(
    connection: Connection[Any], id_: UUID, settings: Settings, templates: TemplateCache | None = None
) -> SentContent:
    """Render a stored or archived email again, and return the content that its recipient would have seen.

    Parameters that either the original or the current template marks as sensitive are replaced with placeholders.
    Raises ``NotFoundError`` if the email does not exist.
    """
    row = queries.fetch_message(connection, id_, parameters=True)
    refs = list_attachments(row)
    metadata: dict[str, Any] = {
        "attachments": tuple(ref.filename for ref in refs),
        "attachment_sizes_bytes": (None,) * len(refs),
        "to": tuple(row["to"]),
        "sent_at": row["sent_at"],
    }
    try:
        measurements = list(measure_attachments(connection, refs, settings))
        metadata["attachment_sizes_bytes"] = tuple(each.size_bytes for each in measurements)
        require_content(row)
        if row["template"] == PRERENDERED_READABLE:
            content, files = load_readable_content(connection, row, settings)
            caveats = list(_list_accuracy_warnings(row, None))
            metadata["attachments"] = tuple(file.filename for file in files)
            metadata["attachment_sizes_bytes"] = tuple(len(file.data) for file in files)
        else:
            content, caveats = _render_stored_email(row, templates or TemplateCache(connection, settings))
    except DeliveryError as error:
        return SentContent(None, None, None, exact=False, doubt=f"{error.message_without_requeue_hint}.", **metadata)
    except ConfigurationError as error:
        return SentContent(None, None, None, exact=False, doubt=f"{error}.", **metadata)
    caveats += [each.problem for each in measurements if each.problem]
    return SentContent(
        content.subject,
        build_standalone_html(content),
        content.text,
        exact=not caveats,
        doubt=" ".join(caveats),
        **metadata,
    )


def reconstruct_eml(
    connection: Connection[Any], id_: UUID, settings: Settings, *, signed: bool = True
) -> tuple[bytes, str]:
    """Rebuild a stored email as a complete ``.eml`` file with attachments, and return ``(data, caveats)``.

    ``caveats`` explains how the result may differ from the email that was sent. If ``signed`` is true, the email is
    signed with any DKIM keys that are configured.

    Raises ``NotFoundError`` if the email does not exist, and ``DeliveryError`` if it cannot be rendered.
    """
    row = queries.fetch_message(connection, id_, parameters=True)
    require_content(row)
    refs: Sequence[AttachmentRef] = ()
    if row["template"] == PRERENDERED_READABLE:
        content, _ = load_readable_content(connection, row, settings)
        caveats = list(_list_accuracy_warnings(row, None))
    else:
        content, caveats = _render_stored_email(row, TemplateCache(connection, settings))
        try:
            refs = parse_attachment_refs(row["attachments"])
        except AttachmentError as error:
            caveats.append(f"{OMISSION_NOTICE}: {error.message_without_requeue_hint}.")
    stores = open_stores(connection, row, settings)
    loaded: list[LoadedAttachment] = []
    for ref in refs:
        try:
            loaded += stores.load([ref], timeout_seconds=settings.send_deadline_seconds)
        except AttachmentError as error:
            caveats.append(f"{OMISSION_NOTICE}: {error.message_without_requeue_hint}.")
    mail = compose_stored_email(
        row,
        content,
        default_sender=settings.default_sender,
        message_id_domain=settings.message_id_domain,
        dkim=load_dkim_key_ring(settings) if signed else None,
        attachments=loaded,
    )
    return mail.data, " ".join(caveats)


def require_content(row: Mapping[str, Any]) -> None:
    """Raise ``DeliveryError`` if the application has cancelled the email, so that nothing is left to render."""
    if row["error_code"] != APPLICATION_CANCEL_CODE:
        return
    notice = APPLICATION_CANCEL_NOTICE
    # The files of a pre-rendered email are chunks of its content, and cannot be downloaded.
    if row["attachments"] and row["template"] not in PRERENDERED_NAMES:
        notice += " except for the attachments"
    raise DeliveryError(APPLICATION_CANCEL_CODE, notice)


def find_sensitive_names(row: Mapping[str, Any], template_cache: TemplateCache) -> frozenset[str] | None:
    """Return the names of a stored email's sensitive parameters, or None if they cannot be determined.

    A parameter is sensitive if the producer, the current template or the template version that was sent says so.
    ``row`` must include the parameter values.
    """
    if row["template"] == PRERENDERED:
        return None
    names = get_secret_names(row["parameters"])
    if row["template"] in RESERVED_NAMES:
        return names
    try:
        names |= template_cache.load_manifest(row).all_sensitive_names
        sent = template_cache.find_sent_template(row)
        if sent is not None:
            names |= sent.templates.get_manifest(row["template"]).all_sensitive_names
    except DeliveryError, ConfigurationError:
        return None
    return names


def _render_stored_email(row: Mapping[str, Any], template_cache: TemplateCache) -> tuple[RenderedContent, list[str]]:
    """Render a stored email. Return the content and a list of reasons why it may differ from what was sent."""
    if row["template"] == PRERENDERED:
        raise TemplateError("template_not_found", _PRERENDERED_NOTICE)
    sent = template_cache.find_sent_template(row)
    version = manifest = None
    if sent is None:
        templates = template_cache.load_current()
    else:
        version, templates = sent.snapshot, sent.templates
        with suppress(ConfigurationError):
            try:
                manifest = template_cache.load_current().get_manifest(row["template"])
            except TemplateError as error:
                # Tolerate a removed or unavailable template, but not a broken one, which might mark any parameter as
                # sensitive.
                if error.code != "template_not_found" and error.error_class is ErrorClass.PERMANENT:
                    raise
    request = build_message_preview(templates, row, current_manifest=manifest)
    caveats = list(_list_accuracy_warnings(row, version))
    has_hidden_values = request.parameters != row["parameters"]
    if has_hidden_values:
        caveats.append("Sensitive parameters are hidden.")
    if version and template_cache.has_hook and templates.analyze(row["template"], row["locale"]).uses_hook:
        caveats.append("This preview uses the application's current filters and globals.")
    try:
        return request.render(templates), caveats
    except TemplateError as error:
        # The stored version rendered the real values, so the placeholders are the cause.
        if has_hidden_values and version is not None and error.code == "template_error":
            raise TemplateError(error.code, _HIDDEN_VALUE_NOTICE) from None
        raise


def _list_accuracy_warnings(row: Mapping[str, Any], version: TemplateSnapshot | None) -> Iterator[str]:

    is_plain = row["template"] in RESERVED_NAMES
    if row["status"] != Status.SENT:
        yield "This email has not been sent."
        if version is None and not is_plain:
            yield _CURRENT_TEMPLATE_NOTICE
        return
    if is_plain:
        pass  # The row contains the content, so there is no template version to compare.
    elif row["template_version"] is None:
        yield f"The worker did not record which template version it used. {_CURRENT_TEMPLATE_NOTICE}"
    elif version is None:
        yield f"The original template version is not stored in the database. {_CURRENT_TEMPLATE_NOTICE}"
    elif version.made_by != describe_rendering_libraries():
        yield (
            f"The original was rendered by {version.made_by} and this preview by {describe_rendering_libraries()}, "
            "so details may differ."
        )
    if row["staging"]:
        yield f"This email was sent in staging mode ({row['staging']}), so its recipients and subject may differ."
    if any(each["error_class"] == "unknown" or each["error_code"] == "recipients_deferred" for each in row["attempts"]):
        difference = "" if is_plain else ", possibly with an older version of the template"
        yield f"An earlier attempt may also have been delivered{difference}."


def _load_sent(connection: Connection[Any], hook: str, version: UUID) -> SentTemplate | None:

    return load_sent_template(connection, version, hook)


def _load_current_templates(connection: Connection[Any], settings: Settings) -> Templates:

    source = DatabaseSource(lambda: nullcontext(connection))
    return Templates(
        open_template_sources(settings.template_sources, source),
        default_locale=settings.default_locale,
        hook=settings.template_hook,
    )


def list_attachments(row: Mapping[str, Any]) -> Sequence[AttachmentRef]:
    """Return the attachments of a stored email, or an empty sequence if its references are malformed."""
    with suppress(AttachmentError):
        return parse_attachment_refs(row["attachments"])
    return ()
