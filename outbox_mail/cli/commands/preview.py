"""The ``read`` and ``preview`` commands."""

import re
import sys
import tempfile
import webbrowser
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.environment import (
    DATABASE_VARIABLE,
    connect_database,
    open_template_sources,
    read_default_locale,
    read_setting,
)
from outbox_mail.cli.output import build_field_grid, create_console, escape_control_characters, format_time, print_json
from outbox_mail.cli.parsing import get_operator_name
from outbox_mail.cli.safe_output import write_bytes
from outbox_mail.config.files import decode_text, read_file, read_with_size_limit
from outbox_mail.constants import APPLICATION_CANCEL_CODE
from outbox_mail.errors import RefusedError, UsageError
lazy from outbox_mail.mail.compose.content import RenderedContent
lazy from outbox_mail.mail.from_address import load_dkim_key_ring
lazy from outbox_mail.mail.providers.base import ComposedEmail
lazy from outbox_mail.mail.templates import Templates
lazy from outbox_mail.mail.templates.names import PLAIN, build_locale_chain
lazy from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
lazy from outbox_mail.operations.filters import parse_message_id
lazy from outbox_mail.operations.messages.action_registry import APPLICATION_CANCEL_NOTICE
lazy from outbox_mail.operations.messages.downloads import download_eml
lazy from outbox_mail.operations.messages.queries import fetch_message
lazy from outbox_mail.operations.messages.sent_content import reconstruct_content
lazy from outbox_mail.operations.preview import (
    MAX_PARAMETERS_BYTES,
    PreviewRequest,
    build_message_preview,
    build_sample_preview,
    build_standalone_html,
    compose_stored_email,
    compose_test_email,
    list_image_warnings,
    parse_parameters_json,
)
lazy from outbox_mail.operations.templates.versions import load_template_version
lazy from outbox_mail.settings import Settings, load_settings

Parameters = Annotated[
    str | None,
    typer.Option(
        help="The template parameters, as a JSON object or the path of a JSON file. Pass '-' to read standard input."
    ),
]
Sample = Annotated[
    str | None,
    typer.Option(help="The template's sample to use without --parameters. Default: its default sample."),
]
Locale = Annotated[str | None, typer.Option(help="The recipient's locale, such as tr-TR.")]
SchemaVersion = Annotated[int | None, typer.Option(help="The schema version of --parameters. Default: 1.")]
HtmlOnly = Annotated[bool, typer.Option("--html", help="Print only the HTML body.")]
TextOnly = Annotated[bool, typer.Option("--text", help="Print only the text body.")]
OpenInBrowser = Annotated[bool, typer.Option("--open", help="Show the HTML body in your browser.")]

PREVIEW_RECIPIENT = "preview@example.com"
_ID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def read(
    id_: Annotated[str, typer.Argument(metavar="ID", help="The message's id.")],
    html: HtmlOnly = False,
    plain: TextOnly = False,
    eml: Annotated[bool, typer.Option("--eml", help="Print the full MIME message, including attachments.")] = False,
    open_: OpenInBrowser = False,
    json: options.Json = False,
    by: options.OperatorName = None,
) -> None:
    """Show an email as it was sent.

    Works for archived email and after the template has changed. Warns if the content cannot be reconstructed exactly.
    Sensitive parameters are hidden. --eml is recorded in the audit log as a download.
    """
    _reject_conflicting_output_options(html=html, plain=plain, eml=eml, open_=open_, json=json)
    message_id = parse_message_id(id_)
    with connect_database() as connection:
        if eml:
            settings = load_preview_settings()
            download = download_eml(connection, message_id, settings, by=get_operator_name(by), signed=True)
            _print_warning(download.caveats)
            write_bytes(download.data)
            return
        mail = reconstruct_content(connection, message_id, load_preview_settings())
    if json:
        print_json(mail)
        return
    if mail.subject is None:
        raise RefusedError(mail.doubt)
    _print_warning(mail.doubt)
    if open_:
        _open_in_browser(id_, _require_body(mail.html, "--open"))
    elif html:
        _print_body(_require_body(mail.html, "--html"))
    elif plain:
        _print_body(_require_body(mail.text, "--text"))
    else:
        out = create_console()
        fields = {
            "sent": f"{format_time(mail.sent_at)} UTC" if mail.sent_at else "",
            "to": ", ".join(mail.to),
            "subject": mail.subject,
            "attachments": ", ".join(mail.attachments),
        }
        out.print(build_field_grid((name, value) for name, value in fields.items() if value))
        out.print()
        out.print(_escape_lines(mail.text or mail.html or ""), soft_wrap=True)


def preview(
    template: Annotated[str, typer.Argument(metavar="TEMPLATE", help="The template's name, or the id of a message.")],
    parameters: Parameters = None,
    sample: Sample = None,
    locale: Locale = None,
    html: HtmlOnly = False,
    plain: TextOnly = False,
    eml: Annotated[
        bool, typer.Option("--eml", help="Print the full MIME message, DKIM-signed if keys are configured.")
    ] = False,
    open_: OpenInBrowser = False,
    version: Annotated[
        int | None,
        typer.Option(help="Render this version of a template stored in the database."),
    ] = None,
    schema_version: SchemaVersion = None,
    json: options.Json = False,
) -> None:
    """Render a template without sending it.

    A template needs no database. A stored message is rendered without its sensitive parameters and attachments.
    """
    _reject_conflicting_output_options(html=html, plain=plain, eml=eml, open_=open_, json=json)
    row = None
    if _ID.fullmatch(template):
        if parameters or sample or schema_version:
            raise UsageError(
                "--parameters, --sample, --schema-version",
                "cannot be used with a message id",
                "Pass a template name instead",
            )
        row = _fetch_message_row(template)
    templates = load_templates(row) if version is None else _load_template_version(template, version)
    request = build_preview_request(templates, template, parameters, sample, locale, schema_version, row)
    content = request.render(templates)
    print_image_warnings(content, row)
    if eml:
        write_bytes(compose_email(load_preview_settings(), content, request.template, PREVIEW_RECIPIENT, row).data)
    elif json:
        print_json(_serialize_content(content))
    elif open_:
        _open_in_browser(request.template, _require_body(build_standalone_html(content), "--open"))
    elif html:
        _print_body(_require_body(content.html, "--html"))
    elif plain:
        _print_body(_require_body(content.text, "--text"))
    else:
        _print_content(content)


def print_image_warnings(content: RenderedContent, row: dict[str, Any] | None = None) -> None:
    """Warn on standard error about each ``cid:`` image that the email lacks."""
    for warning in list_image_warnings(content, row):
        _print_warning(warning)


def load_templates(row: dict[str, Any] | None = None) -> Templates:
    """Open the configured templates, unless ``row`` is a plain email, which needs none."""
    if row is not None and row["template"] == PLAIN:
        return Templates([EMPTY_SOURCE])
    return Templates(open_template_sources(), default_locale=read_default_locale())


def _load_template_version(name: str, version: int) -> Templates:

    others = open_template_sources(stored=False, missing=True)
    with connect_database() as connection:
        return load_template_version(connection, name, version, default_locale=read_default_locale(), others=others)


def _fetch_message_row(id_: str) -> dict[str, Any]:

    with connect_database() as connection:
        row = fetch_message(connection, parse_message_id(id_), parameters=True)
    if row["error_code"] == APPLICATION_CANCEL_CODE:
        raise RefusedError(f"{APPLICATION_CANCEL_NOTICE}. Pass a template name instead")
    return row


def build_preview_request(
    templates: Templates,
    template: str,
    parameters: str | None,
    sample: str | None,
    locale: str | None,
    schema_version: int | None,
    row: dict[str, Any] | None = None,
) -> PreviewRequest:
    """Choose the parameters to render: those of ``row``, of ``--parameters`` or of a sample."""
    if locale is not None and not build_locale_chain(locale):
        raise UsageError(
            "--locale", f"{locale[:40]!r} is not a valid language tag", "Use a tag such as tr, tr-TR or pt_BR"
        )
    if row is not None:
        return build_message_preview(templates, row, locale=locale)
    if parameters is None:
        if schema_version:
            raise UsageError("--schema-version", "requires --parameters", "Add --parameters or remove --schema-version")
        return build_sample_preview(templates, template, sample, locale=locale)
    if sample:
        raise UsageError("--parameters, --sample", "are mutually exclusive", "Pass only one of these options")
    return PreviewRequest(
        template, parse_parameters_json(_read_parameters_option(parameters)), locale, schema_version or 1
    )


def load_preview_settings() -> Settings:
    """Load the settings without requiring a database URL."""
    if read_setting(DATABASE_VARIABLE):
        return load_settings()
    # The URL is never used here, and template authors may not have a database.
    return load_settings(database_url="postgresql://nobody@127.0.0.1/nothing")


def compose_email(
    settings: Settings, content: RenderedContent, template: str, to: str, row: dict[str, Any] | None = None
) -> ComposedEmail:
    """Compose the stored message in ``row``, or else a test email for ``to``."""
    dkim = load_dkim_key_ring(settings)
    sender, domain = settings.default_sender, settings.message_id_domain
    if row is not None:
        return compose_stored_email(row, content, default_sender=sender, message_id_domain=domain, dkim=dkim)
    return compose_test_email(content, template, to=to, default_sender=sender, message_id_domain=domain, dkim=dkim)


def _read_parameters_option(raw: str) -> str:
    if raw.lstrip().startswith("{"):
        return raw

    try:
        if raw == "-":
            return decode_text(read_with_size_limit(sys.stdin.buffer, MAX_PARAMETERS_BYTES))
        return decode_text(read_file(Path(raw), MAX_PARAMETERS_BYTES))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise UsageError("parameters", f"{raw[:60]!r} can't be read ({reason})", "Pass a UTF-8 JSON file") from None


def _serialize_content(content: RenderedContent) -> dict[str, Any]:
    """Convert rendered content to a JSON object, omitting image data."""
    return {
        "subject": content.subject,
        "text": content.text,
        "html": content.html,
        "sender": content.sender,
        "reply_to": list(content.reply_to),
        "images": [
            {
                "filename": image.filename,
                "content_type": image.content_type,
                "content_id": image.content_id,
                "bytes": len(image.data),
            }
            for image in content.images
        ],
    }


def _require_body(body: str | None, option: str) -> str:
    if body is None:
        raise UsageError(
            option, "the template has no body in this format", "Request the other format with --html or --text"
        )
    return body


def _print_body(body: str) -> None:
    sys.stdout.write(body if body.endswith("\n") else f"{body}\n")


def _escape_lines(text: str) -> str:
    return "\n".join(escape_control_characters(line) for line in text.split("\n"))


def _print_warning(warning: str) -> None:
    if warning:
        sys.stderr.write(f"outbox-mail: {escape_control_characters(warning)}\n")


def _reject_conflicting_output_options(**given: bool) -> None:
    if sum(given.values()) > 1:
        raise UsageError(
            "--html, --text, --eml, --open, --json", "are mutually exclusive", "Pass only one of these options"
        )


def _open_in_browser(template: str, html: str) -> None:
    # The file is not deleted, because the browser reads it after this process exits.
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", prefix=f"{template.replace('/', '-')}-", suffix=".html", delete=False
    ) as file:
        file.write(html)
    create_console().print(file.name, soft_wrap=True)
    webbrowser.open(Path(file.name).as_uri())


def _print_content(content: RenderedContent) -> None:
    out = create_console()
    sender = content.sender or read_setting("OUTBOX_MAIL_DEFAULT_SENDER") or "the default sender"
    out.print(build_field_grid([("subject", content.subject), ("from", sender)]))
    for body in (content.text, content.html):
        if body is not None:
            out.print()
            out.print(_escape_lines(body), soft_wrap=True)
    if content.text is None and content.html is None:
        out.print(
            "\nThe body is empty. Unless the message has an attachment, it will fail with the error code empty_content",
            soft_wrap=True,
        )
