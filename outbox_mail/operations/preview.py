"""Preview a template using its sample data, explicit parameters or the parameters of a stored message."""

import base64
import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from uuid_utils import uuid7

from outbox_mail.constants import PRERENDERED_NAMES, SAMPLE_UNSUBSCRIBE_URL
from outbox_mail.errors import AttachmentError, TemplateError, UsageError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.attachments.deserialize import parse_attachment_refs
from outbox_mail.mail.categories import get_sample_link
from outbox_mail.mail.compose import compose
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.dkim import DkimKeyRing
from outbox_mail.mail.compose.prerendered_safeguards import remove_other_senders
from outbox_mail.mail.message import SENT_FROM_KEY, SENT_MESSAGE_ID_KEY, Message, is_erased_mailbox, message_from_row
from outbox_mail.mail.parameter_types.restore import restore_parameters
from outbox_mail.mail.providers.base import ComposedEmail
from outbox_mail.mail.secrets.stored_parameters import SECRETS, get_secret_names
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.data.parameters import ParameterSpec
from outbox_mail.mail.templates.data.traits import apply_traits
from outbox_mail.mail.templates.html.missing_images import describe_missing_image, find_missing_images
from outbox_mail.mail.templates.inspection.analysis import TemplateAnalysis
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest
from outbox_mail.mail.templates.placeholders import HIDDEN, build_placeholder, build_sensitive_name_map

MAX_PARAMETERS_BYTES = 5_000_000
TEST_HEADER: Final[Mapping[str, str]] = {"X-Outbox-Mail-Test": "yes"}
"""The header that distinguishes a test email from a real one."""
_EXAMPLE_TEXT: Final = '"example"'
_EXAMPLE_VALUES: Final = {
    "integer": "1",
    "number": "1",
    "decimal": '"12.50"',
    "boolean": "true",
    "date": '"2026-07-01"',
    "datetime": '"2026-07-01T09:30:00+00:00"',
    "money": '{ amount = "12.50", currency = "EUR" }',
    "url": '"https://example.com/"',
    "email": '"ada@example.com"',
    "object": "{}",
    "list": "[]",
}
"""A TOML value for each parameter type that does not accept arbitrary text."""


class MissingSampleError(TemplateError):
    """Raised when a template that needs parameters is previewed without any, because it has no sample."""


@dataclass(frozen=True, slots=True)
class PreviewRequest:
    """A template and the parameters to preview it with."""

    template: str
    parameters: Mapping[str, Any]
    locale: str | None = None
    schema_version: int = 1
    lacks_sample: bool = False
    """True if the parameters are empty because the template has no sample."""
    unsubscribe_url: str | None = SAMPLE_UNSUBSCRIBE_URL

    def render(self, templates: Templates) -> RenderedContent:
        """Render the template with this request's parameters. Raises ``TemplateError`` if rendering fails."""
        try:
            return templates.render(
                self.template,
                self.parameters,
                locale=self.locale,
                schema_version=self.schema_version,
                unsubscribe_url=self.unsubscribe_url,
            )
        except TemplateError as error:
            if not self.lacks_sample or not self._needs_parameters(templates, error):
                raise
            raise MissingSampleError(
                "parameter_missing",
                f"template {self.template!r} needs parameters but has no sample. Add [samples.default] "
                f"to its {FILE_NAME}, or pass --parameters",
            ) from None

    def _needs_parameters(self, templates: Templates, error: TemplateError) -> bool:
        if error.code == "parameter_missing":
            return True
        if error.code not in {"template_error", "parameter_invalid"}:
            return False
        analysis = templates.analyze(self.template, self.locale)
        return analysis.uses_parameters and not analysis.absent


def build_sample_preview(
    templates: Templates, template: str, sample: str | None, *, locale: str | None = None
) -> PreviewRequest:
    """Build a preview request from a set of sample parameters in the template's ``template.toml``.

    If ``sample`` is None, the sample named ``default`` is used, or the first sample if none has that name. A
    template without samples gets empty parameters. Raises ``UsageError`` for an unknown sample name, and
    ``TemplateError`` if ``template.toml`` is invalid.
    """
    manifest = templates.get_manifest(template)
    samples = manifest.samples
    if sample:
        name: str | None = sample
    elif "default" in samples:
        name = "default"
    else:
        name = next(iter(samples), None)
    if name is None:
        return PreviewRequest(template, {}, locale, manifest.schema_version or 1, lacks_sample=True)
    if name not in samples:
        advice = "Add [samples.default] to its template.toml"
        if samples:
            advice = f"Choose one of {', '.join(samples)}"
        raise UsageError("sample", f"template {template!r} has no sample {name[:100]!r}", advice)
    return PreviewRequest(template, samples[name], locale, manifest.schema_version or 1)


def suggest_sample(templates: Templates, template: str, locale: str | None = None) -> str:
    """Return a ``[samples.default]`` table for the template's ``template.toml``, with a value for each parameter.

    The types of undeclared parameters are unknown, so their values are text.
    """
    declared = templates.get_manifest(template).parameters
    lines = ["[samples.default]"]
    if declared:
        lines += _format_example_entries(declared)
    else:
        for path in _list_parameter_paths(templates.analyze(template, locale)):
            key = ".".join(_format_toml_key(part) for part in path)
            lines.append(f"{key} = {_EXAMPLE_TEXT}")
    return "\n".join(lines) + "\n"


def _format_example_entries(specs: Mapping[str, ParameterSpec]) -> list[str]:
    return [f"{name} = {_format_example_value(spec)}" for name, spec in specs.items()]


def _format_example_value(spec: ParameterSpec) -> str:
    if spec.type == "object" and spec.fields:
        return "{ " + ", ".join(_format_example_entries(spec.fields)) + " }"
    if spec.items:
        return f"[{_format_example_value(spec.items)}]"
    return _EXAMPLE_VALUES.get(spec.type, _EXAMPLE_TEXT)


def _list_parameter_paths(analysis: TemplateAnalysis) -> list[tuple[str, ...]]:
    """Return the values that a template reads, such as ``("order", "total")``, but not the objects that hold them."""
    paths = []
    for use in analysis.used:
        is_method = f".{use.path[-1]}(" in analysis.files[use.file]
        if not is_method and use.path[0] not in analysis.global_names | analysis.shared_variables | {"unsubscribe_url"}:
            paths.append(use.path)
    parents = {path[:length] for path in paths for length in range(1, len(path))}
    return [path for path in paths if path not in parents]


def _format_toml_key(name: str) -> str:
    if re.fullmatch(r"[A-Za-z0-9_-]+", name):
        return name
    return json.dumps(name, ensure_ascii=False)


def build_message_preview(
    templates: Templates, row: Mapping[str, Any], *, locale: str | None = None, current_manifest: Manifest | None = None
) -> PreviewRequest:
    """Build a preview request from a stored message, replacing sensitive parameters with placeholders.

    When previewing an older template version, also pass ``current_manifest``. A parameter is then hidden if either
    version marks it as sensitive.

    Raises ``TemplateError`` if the template's manifest cannot be read, because the sensitive parameters are then
    unknown. Raises ``UsageError`` if the application pre-rendered the email.
    """
    if row["template"] in PRERENDERED_NAMES:
        raise UsageError(
            "message",
            "a pre-rendered email cannot be previewed because it has no template",
            "Use outbox-mail show instead",
        )
    manifest = templates.get_manifest(row["template"])
    parameters = row["parameters"]
    if isinstance(parameters, Mapping):
        hidden = {name: name for name in get_secret_names(parameters)} | build_sensitive_name_map(
            manifest, row["schema_version"]
        )
        if current_manifest is not None:
            hidden = build_sensitive_name_map(current_manifest, row["schema_version"]) | hidden
        declared = manifest.parameters or {}
        # The values of encrypted parameters are not available here.
        given = {**dict.fromkeys(get_secret_names(parameters), ""), **parameters}
        given.pop(SECRETS, None)
        parameters = dict(restore_parameters(given, row.get("parameter_types")))
        for name in given.keys() & hidden.keys():
            parameters[name] = build_placeholder(given[name], declared.get(hidden[name]))
            # The value may have been an enum member, which an encrypted row does not reveal.
            if type(parameters[name]) in {str, int}:
                parameters[name] = apply_traits(parameters[name], {"attributes": {"name": HIDDEN, "label": HIDDEN}})
    link = get_sample_link(row.get("category"))
    return PreviewRequest(
        row["template"], parameters, locale or row["locale"], row["schema_version"], unsubscribe_url=link
    )


def parse_parameters_json(parameters: str) -> dict[str, Any]:
    """Parse template parameters. Raises ``UsageError`` unless the input is a JSON object of at most 5 MB."""
    if len(parameters) > MAX_PARAMETERS_BYTES:
        raise UsageError("parameters", "must not exceed 5 MB", "Remove or shorten the largest values")
    if not parameters.strip():
        raise UsageError("parameters", "must not be empty", 'Pass an object: {"name": "Ayşe"}')
    try:
        values = json.loads(parameters)
    except (ValueError, RecursionError) as error:
        raise UsageError("parameters", f"invalid JSON ({error})", 'Pass an object: {"name": "Ayşe"}') from None
    if not isinstance(values, dict):
        raise UsageError("parameters", "must be a JSON object", 'Example: {"name": "Ayşe"}')
    return values


def compose_test_email(
    content: RenderedContent,
    template: str,
    *,
    to: str,
    default_sender: str,
    message_id_domain: str,
    dkim: DkimKeyRing | None = None,
    headers: Mapping[str, str] = TEST_HEADER,
) -> ComposedEmail:
    """Compose a test email from rendered content. By default, it has the ``X-Outbox-Mail-Test`` header.

    Raises ``UsageError`` if the recipient address is invalid, and ``ComposeError`` if the email cannot be composed.
    """
    try:
        mailbox = parse_mailbox(to)
    except MailboxError as error:
        raise UsageError("to", error.problem, error.advice) from None
    message = Message(
        id=UUID(str(uuid7())),
        to=[str(mailbox)],
        cc=(),
        bcc=(),
        template=template,
        parameters={},
        schema_version=1,
        attachments=[],
        created_at=datetime.now(UTC),
        claims=1,
        attempt_count=0,
        headers=headers,
    )
    return compose(message, content, (), default_sender=default_sender, message_id_domain=message_id_domain, dkim=dkim)


def compose_stored_email(
    row: Mapping[str, Any],
    content: RenderedContent,
    *,
    default_sender: str,
    message_id_domain: str,
    dkim: DkimKeyRing | None = None,
    attachments: Sequence[LoadedAttachment] = (),
) -> ComposedEmail:
    """Compose the MIME email for a stored message from its rendered content and the given attachments.

    Raises ``ComposeError`` if the email cannot be composed.
    """
    absent = dict.fromkeys(field.name for field in fields(Message))
    message = message_from_row(absent | {"at_most_once": False} | dict(row) | {"attachments": [], "outcomes": None})
    outcomes = row.get("outcomes")
    for outcome in outcomes.values() if isinstance(outcomes, dict) else ():
        # The account's settings chose the sender, and may have changed since.
        if isinstance(outcome, dict) and SENT_FROM_KEY in outcome and not is_erased_mailbox(outcome[SENT_FROM_KEY]):
            message = replace(message, sender=outcome[SENT_FROM_KEY])
            content = replace(remove_other_senders(content), message_id=outcome.get(SENT_MESSAGE_ID_KEY))
    return compose(
        message, content, attachments, default_sender=default_sender, message_id_domain=message_id_domain, dkim=dkim
    )


def list_image_warnings(content: RenderedContent, row: Mapping[str, Any] | None = None) -> list[str]:
    """Return a warning for each ``cid:`` image that neither the template nor the stored message in ``row`` provides."""
    attached_ids = []
    if row is not None:
        with suppress(AttachmentError):
            attached_ids = [ref.content_id for ref in parse_attachment_refs(row["attachments"])]
    return [". ".join(describe_missing_image(content_id)) for content_id in find_missing_images(content, attached_ids)]


def build_standalone_html(content: RenderedContent) -> str | None:
    """Return the email's HTML body in a form that a browser can display, or None if there is no HTML body.

    Inline images are embedded as data URLs, because browsers cannot load ``cid:`` references.
    """
    html = content.html
    if html is None:
        return None
    for image in content.images:
        encoded = base64.b64encode(image.data).decode()
        html = str(html).replace(f"cid:{image.content_id}", f"data:{image.content_type};base64,{encoded}")
    return html
