"""Seeing what a template makes of a sample, of parameters, or of a message of the table."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Any, Final
from uuid import UUID

from uuid_utils import uuid7

from outbox_mail.errors import TemplateError, UsageError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose import compose
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.compose.dkim import Dkim
from outbox_mail.mail.message import Message, message_from_row
from outbox_mail.mail.providers.base import Composed
from outbox_mail.mail.secrets.stored_parameters import SECRETS, names_in
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest
from outbox_mail.mail.templates.names import READY_MADE
from outbox_mail.mail.templates.placeholders import sensitive_names, stand_in

MAX_PARAMETERS_BYTES = 5_000_000
TEST_HEADER: Final[Mapping[str, str]] = {"X-Outbox-Mail-Test": "yes"}
"""What tells a mail that somebody sent to look at it from one that was meant."""


@dataclass(frozen=True, slots=True)
class Wanted:
    """What is to be rendered: of a sample, of parameters that somebody wrote, or of a message."""

    template: str
    parameters: Mapping[str, Any]
    locale: str | None = None
    schema_version: int = 1
    lacks_sample: bool = False
    """The template has none, so that there are no parameters."""

    def rendered(self, templates: Templates) -> RenderedContent:
        """As a worker would; raises ``TemplateError`` as it does."""
        try:
            return templates.render(
                self.template, self.parameters, locale=self.locale, schema_version=self.schema_version
            )
        except TemplateError as error:
            if not self.lacks_sample or error.code != "parameter_missing":
                raise
            raise TemplateError(
                error.code,
                f"template {self.template!r} needs parameters, and has no sample. Write them below [samples.default] "
                f"in its {FILE_NAME}, or pass --parameters",
            ) from None


def wanted_sample(templates: Templates, template: str, sample: str | None, *, locale: str | None = None) -> Wanted:
    """A sample of the template's manifest; without a name ``default``, else the first, else no parameters at all.

    Raises ``UsageError`` when there is none of that name, ``TemplateError`` when the manifest is broken.
    """
    manifest = templates.manifest(template)
    samples = manifest.samples
    name = sample or ("default" if "default" in samples else next(iter(samples), None))
    if name is None:
        return Wanted(template, {}, locale, manifest.schema_version or 1, lacks_sample=True)
    if name not in samples:
        raise UsageError(
            "sample",
            f"template {template!r} has no sample {name[:100]!r}",
            f"Give one of {', '.join(samples)}" if samples else "Write [samples.default] in its template.toml",
        )
    return Wanted(template, samples[name], locale, manifest.schema_version or 1)


def wanted_message(
    templates: Templates, row: Mapping[str, Any], *, locale: str | None = None, also: Manifest | None = None
) -> Wanted:
    """A message of the table, with stand-ins for the parameters that its template calls sensitive.

    ``also``: the template as it is by now, where ``templates`` has an older one. What either hides stays hidden.

    Raises ``TemplateError`` when the manifest can't be read: nothing is shown that may be sensitive. ``UsageError`` for
    a mail that its producer composed.
    """
    if row["template"] == READY_MADE:
        raise UsageError(
            "message", "its producer composed it, all of which may be secret", "See where it went with outbox-mail show"
        )
    manifest = templates.manifest(row["template"])
    parameters = row["parameters"]
    if isinstance(parameters, Mapping):
        hidden = {name: name for name in names_in(parameters)} | sensitive_names(manifest, row["schema_version"])
        if also is not None:
            hidden = sensitive_names(also, row["schema_version"]) | hidden
        declared = manifest.parameters or {}
        # What is encrypted has no value here.
        given = {**dict.fromkeys(names_in(parameters), ""), **parameters}
        parameters = {
            name: stand_in(value, declared.get(hidden[name])) if name in hidden else value
            for name, value in given.items()
            if name != SECRETS
        }
    return Wanted(row["template"], parameters, locale or row["locale"], row["schema_version"])


def read_parameters(parameters: str) -> dict[str, Any]:
    """The JSON object in a text; raises ``UsageError`` when it is none, or longer than 5 MB."""
    if len(parameters) > MAX_PARAMETERS_BYTES:
        raise UsageError("parameters", "they are longer than 5 MB", "Give fewer")
    if not parameters.strip():
        raise UsageError("parameters", "they are empty", 'Write an object: {"name": "Ayşe"}')
    try:
        values = json.loads(parameters)
    except (ValueError, RecursionError) as error:
        raise UsageError("parameters", f"they are not JSON ({error})", 'Write an object: {"name": "Ayşe"}') from None
    if not isinstance(values, dict):
        raise UsageError("parameters", "they are no JSON object", 'Write {"name": "Ayşe"}')
    return values


def composed(
    content: RenderedContent,
    template: str,
    *,
    to: str,
    default_sender: str,
    message_id_domain: str,
    dkim: Dkim | None = None,
) -> Composed:
    """The mail that a worker would make of ``content`` for ``to``, as a message of this moment, with ``TEST_HEADER``.

    Raises ``UsageError`` when ``to`` is no mailbox, ``ComposeError`` as a worker does.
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
        headers=TEST_HEADER,
    )
    return compose(message, content, (), default_sender=default_sender, message_id_domain=message_id_domain, dkim=dkim)


def composed_message(
    row: Mapping[str, Any],
    content: RenderedContent,
    *,
    default_sender: str,
    message_id_domain: str,
    dkim: Dkim | None = None,
    attachments: Sequence[LoadedAttachment] = (),
) -> Composed:
    """The mail of a message of the table with ``attachments``. Raises ``ComposeError`` as a worker does."""
    absent = dict.fromkeys(field.name for field in fields(Message))
    message = message_from_row(absent | {"at_most_once": False} | dict(row) | {"attachments": [], "outcomes": None})
    return compose(
        message, content, attachments, default_sender=default_sender, message_id_domain=message_id_domain, dkim=dkim
    )


def standalone_html(content: RenderedContent) -> str | None:
    """The HTML body with the template's pictures in it, since a browser can't follow ``cid:``; None: there is none."""
    html = content.html
    for image in content.images if html is not None else ():
        encoded = base64.b64encode(image.data).decode()
        html = str(html).replace(f"cid:{image.content_id}", f"data:{image.content_type};base64,{encoded}")
    return html
