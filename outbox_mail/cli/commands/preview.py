"""Commands that show a mail: as it was sent (read), or as its template makes it (preview, send-test)."""

from __future__ import annotations

import re
import sys
import tempfile
import webbrowser
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from outbox_mail.cli import options
from outbox_mail.cli.output import console, fields, print_json, safe, when
from outbox_mail.cli.parsing import DATABASE_VARIABLE, database, default_locale, setting, template_places
from outbox_mail.config.files import content_of, read_at_most, text_of
from outbox_mail.errors import ConfigurationError, RefusedError, UsageError

if TYPE_CHECKING:
    from outbox_mail.mail.compose.content import RenderedContent
    from outbox_mail.mail.providers.base import Composed
    from outbox_mail.mail.templates import Templates
    from outbox_mail.operations.preview import Wanted
    from outbox_mail.settings import Settings

Name = Annotated[str, typer.Argument(metavar="TEMPLATE", help="The template's name.")]
Parameters = Annotated[
    str | None,
    typer.Option(help="The parameters as a JSON object, or the name of a file with it; - reads standard input."),
]
Sample = Annotated[
    str | None, typer.Option(help="One of the template's samples. Without it and --parameters: its default one.")
]
Locale = Annotated[str | None, typer.Option(help="The reader's language: tr-TR.")]
SchemaVersion = Annotated[int | None, typer.Option(help="Which shape the parameters of --parameters have. Default: 1.")]

PREVIEWED_TO = "preview@example.com"
_ID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def read(
    id_: Annotated[str, typer.Argument(metavar="ID", help="The message's id.")],
    html: Annotated[bool, typer.Option("--html", help="Print only the HTML body.")] = False,
    plain: Annotated[bool, typer.Option("--text", help="Print only the text body.")] = False,
    eml: Annotated[bool, typer.Option("--eml", help="Print the whole mail, with its attachments.")] = False,
    open_: Annotated[bool, typer.Option("--open", help="Show the HTML body in your browser.")] = False,
    json: options.Json = False,
) -> None:
    """Show a mail as it was sent, even if its template is another by now. Looks into the archive, too.

    It says so where something can't be told exactly. What the template calls sensitive is hidden.
    """
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.messages.sent_content import as_sent, eml_as_sent

    _require_one(html=html, plain=plain, eml=eml, open_=open_, json=json)
    wanted = message_id(id_)
    with database() as connection:
        if eml:
            data, doubt = eml_as_sent(connection, wanted, _settings())
            _doubt(doubt)
            sys.stdout.buffer.write(data)
            return
        mail = as_sent(connection, wanted, _settings())
    if json:
        print_json(mail)
        return
    if mail.subject is None:
        raise RefusedError(mail.doubt)
    _doubt(mail.doubt)
    if open_:
        _open(id_, _body(mail.html, "--open"))
    elif html or plain:
        _print(_body(mail.html if html else mail.text, "--html" if html else "--text"))
    else:
        out = console()
        known = {
            "sent": f"{when(mail.sent_at)} UTC" if mail.sent_at else "",
            "to": ", ".join(mail.to),
            "subject": mail.subject,
            "attachments": ", ".join(mail.attachments),
        }
        out.print(fields((name, value) for name, value in known.items() if value))
        out.print()
        out.print("\n".join(safe(line) for line in (mail.text or mail.html or "").split("\n")), soft_wrap=True)


def preview(
    template: Annotated[str, typer.Argument(metavar="TEMPLATE", help="The template's name, or the id of a message.")],
    parameters: Parameters = None,
    sample: Sample = None,
    locale: Locale = None,
    html: Annotated[bool, typer.Option("--html", help="Print only the HTML body.")] = False,
    plain: Annotated[bool, typer.Option("--text", help="Print only the text body.")] = False,
    eml: Annotated[
        bool, typer.Option("--eml", help="Print the whole mail, as it would be sent, signed if keys are set.")
    ] = False,
    open_: Annotated[bool, typer.Option("--open", help="Show the HTML body in your browser.")] = False,
    version: Annotated[
        int | None, typer.Option(help="An older version in the database, by its number in templates history.")
    ] = None,
    schema_version: SchemaVersion = None,
    json: options.Json = False,
) -> None:
    """Render a template as it would be sent. Sends nothing.

    A template needs no database. With the id of a message its own parameters are rendered, stand-ins for those that the
    template calls sensitive; --eml leaves its attachments out then.
    """
    _require_one(html=html, plain=plain, eml=eml, open_=open_, json=json)
    templates = _templates() if version is None else _with_version(template, version)
    row = None
    if _ID.fullmatch(template):
        if parameters or sample or schema_version:
            raise UsageError(
                "--parameters, --sample, --schema-version", "a message has its own", "Give a template's name instead"
            )
        row = _row(template)
    wanted = _wanted(templates, template, parameters, sample, locale, schema_version, row)
    content = wanted.rendered(templates)
    if eml:
        sys.stdout.buffer.write(_composed(_settings(), content, wanted.template, PREVIEWED_TO, row).data)
    elif json:
        print_json(_told(content))
    elif open_:
        from outbox_mail.operations.preview import standalone_html

        _open(wanted.template, _body(standalone_html(content), "--open"))
    elif html or plain:
        _print(_body(content.html if html else content.text, "--html" if html else "--text"))
    else:
        _show(content)


def send_test(
    template: Name,
    to: Annotated[str, typer.Option("--to", help="Where to: your own address, most often.")],
    parameters: Parameters = None,
    sample: Sample = None,
    locale: Locale = None,
    schema_version: SchemaVersion = None,
    provider: Annotated[
        str | None, typer.Option("--provider", help="By which of several providers; else the first in their file.")
    ] = None,
    enqueue: Annotated[
        bool, typer.Option("--enqueue", help="Write a message into the outbox instead, for the workers to send.")
    ] = False,
    json: options.Json = False,
) -> None:
    """Send one mail made of a template to an address, now, by the configured provider, and say what it answered.

    The mail has the header X-Outbox-Mail-Test. With --enqueue it goes the whole way instead: outbox, relay, worker; the
    message's id is printed. Exit code 1 when the provider did not take it.
    """
    templates = _templates()
    wanted = _wanted(templates, template, parameters, sample, locale, schema_version)
    # Rendered before it is enqueued, too: what can't be must not become a dead letter.
    content = wanted.rendered(templates)
    if enqueue and provider:
        raise UsageError("--enqueue, --provider", "they exclude each other", "Its route decides what a message goes by")
    if enqueue:
        _enqueue(wanted, to, json=json)
        return
    settings = _settings()
    told = _sent(settings, _composed(settings, content, template, to), provider)
    if json:
        print_json(told)
    else:
        _say(told, to)
    raise typer.Exit(0 if told["accepted"] else 1)


def _sent(settings: Settings, mail: Composed, name: str | None) -> dict[str, Any]:
    from outbox_mail.errors import ProviderError
    from outbox_mail.mail.providers.base import Deadline, State
    from outbox_mail.mail.providers.capability_check import hand_over
    from outbox_mail.mail.providers.config import named_providers
    from outbox_mail.mail.providers.console import NOT_CHOSEN
    from outbox_mail.mail.providers.registry import provider_from_url
    from outbox_mail.mail.staging_safeguards import Guarded, staging_of

    if settings.provider_is_missing:
        raise ConfigurationError(NOT_CHOSEN)
    urls = named_providers(settings).urls
    name = name or next(iter(urls))
    if name not in urls:
        raise UsageError("--provider", f"there is no provider {name[:80]!r}", f"There are: {', '.join(urls)}")
    provider = provider_from_url(urls[name])
    told: dict[str, Any] = {"provider": name, "message_id": mail.message_id, "provider_message_id": None}
    if staging := staging_of(settings):
        provider = Guarded(provider, staging)
        if staging.dry_run:
            return told | {"accepted": False, "code": "dry_run", "text": "OUTBOX_MAIL_DRY_RUN is set"}
    try:
        result = hand_over(provider, mail, Deadline.after(settings.send_deadline_seconds))
    except ProviderError as error:
        return told | {"accepted": False, "code": error.code, "text": str(error)}
    finally:
        provider.close()
    refused = [outcome for outcome in result.outcomes.values() if outcome.state != State.ACCEPTED]
    if refused:
        return told | {"accepted": False, "code": refused[0].code, "text": "; ".join(one.text for one in refused)}
    return told | {"accepted": True, "code": "", "text": "", "provider_message_id": result.provider_message_id}


def _say(told: dict[str, Any], to: str) -> None:
    if told["accepted"]:
        console().print(safe(f"{told['provider']} accepted it for {to} as {told['message_id']}"), soft_wrap=True)
    else:
        console().print(safe(f"{told['provider']} did not take it: {told['code']} {told['text']}"), soft_wrap=True)


def _enqueue(wanted: Wanted, to: str, *, json: bool) -> None:
    from outbox_mail import enqueue
    from outbox_mail.operations.preview import TEST_HEADER

    with database() as connection:
        id_ = enqueue(
            connection,
            to=to,
            template=wanted.template,
            parameters=dict(wanted.parameters),
            locale=wanted.locale,
            schema_version=wanted.schema_version,
            headers=TEST_HEADER,
            tags=["test"],
        )
    if json:
        print_json({"id": id_})
    else:
        console().print(f"{id_}\nSee what becomes of it: outbox-mail show {id_}", soft_wrap=True)


def _templates() -> Templates:
    from outbox_mail.mail.templates import Templates

    return Templates(template_places(), default_locale=default_locale())


def _with_version(name: str, version: int) -> Templates:
    from outbox_mail.operations.templates.versions import with_version

    others = template_places(stored=False, missing=True)
    with database() as connection:
        return with_version(connection, name, version, default_locale=default_locale(), others=others)


def _row(id_: str) -> dict[str, Any]:
    from outbox_mail.operations.filters import message_id
    from outbox_mail.operations.messages.queries import show

    with database() as connection:
        return show(connection, message_id(id_), parameters=True)


def _wanted(
    templates: Templates,
    template: str,
    parameters: str | None,
    sample: str | None,
    locale: str | None,
    schema_version: int | None,
    row: dict[str, Any] | None = None,
) -> Wanted:
    from outbox_mail.mail.templates.names import locale_chain
    from outbox_mail.operations.preview import Wanted, read_parameters, wanted_message, wanted_sample

    if locale is not None and not locale_chain(locale):
        raise UsageError("--locale", f"{locale[:40]!r} is no language tag", "Write it as tr, tr-TR or pt_BR")
    if row is not None:
        return wanted_message(templates, row, locale=locale)
    if parameters is None:
        if schema_version:
            raise UsageError("--schema-version", "it is that of --parameters", "Give both, or neither")
        return wanted_sample(templates, template, sample, locale=locale)
    if sample:
        raise UsageError("--parameters, --sample", "they exclude each other", "Give one of them")
    return Wanted(template, read_parameters(_read(parameters)), locale, schema_version or 1)


def _settings() -> Settings:
    from outbox_mail.settings import load_settings

    # Nothing here asks the database, and whoever writes templates may have none.
    spared = {} if setting(DATABASE_VARIABLE) else {"database_url": "postgresql://nobody@127.0.0.1/nothing"}
    return load_settings(**spared)


def _composed(
    settings: Settings, content: RenderedContent, template: str, to: str, row: dict[str, Any] | None = None
) -> Composed:
    from outbox_mail.mail.from_address import dkim_of
    from outbox_mail.operations.preview import composed, composed_message

    dkim = dkim_of(settings)
    sender, domain = settings.default_sender, settings.message_id_domain
    if row is not None:
        return composed_message(row, content, default_sender=sender, message_id_domain=domain, dkim=dkim)
    return composed(content, template, to=to, default_sender=sender, message_id_domain=domain, dkim=dkim)


def _read(typed: str) -> str:
    if typed.lstrip().startswith("{"):
        return typed
    from outbox_mail.operations.preview import MAX_PARAMETERS_BYTES

    try:
        if typed == "-":
            return text_of(read_at_most(sys.stdin.buffer, MAX_PARAMETERS_BYTES))
        return text_of(content_of(Path(typed), MAX_PARAMETERS_BYTES))
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise UsageError("parameters", f"{typed[:60]!r} can't be read ({why})", "Name a JSON file in UTF-8") from None


def _told(content: RenderedContent) -> dict[str, Any]:
    """All of it but the pictures' bytes."""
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


def _body(body: str | None, option: str) -> str:
    if body is None:
        raise UsageError(option, "the template has no such body", "Try the other one")
    return body


def _print(body: str) -> None:
    sys.stdout.write(body if body.endswith("\n") else f"{body}\n")


def _doubt(doubt: str) -> None:
    if doubt:
        sys.stderr.write(f"outbox-mail: {safe(doubt)}\n")


def _require_one(**given: bool) -> None:
    if sum(given.values()) > 1:
        raise UsageError("--html, --text, --eml, --open, --json", "they exclude each other", "Give one of them")


def _open(template: str, html: str) -> None:
    # It must be there when the browser reads it, so nobody here removes it.
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", prefix=f"{template.replace('/', '-')}-", suffix=".html", delete=False
    ) as file:
        file.write(html)
    console().print(file.name, soft_wrap=True)
    webbrowser.open(Path(file.name).as_uri())


def _show(content: RenderedContent) -> None:
    out = console()
    sender = content.sender or setting("OUTBOX_MAIL_DEFAULT_SENDER") or "the default sender"
    out.print(fields([("subject", content.subject), ("from", sender)]))
    for body in (content.text, content.html):
        if body is not None:
            out.print()
            out.print("\n".join(safe(line) for line in body.split("\n")), soft_wrap=True)
    if content.text is None and content.html is None:
        out.print("\nNothing is left to read. Without an attachment the message fails: empty_content", soft_wrap=True)
