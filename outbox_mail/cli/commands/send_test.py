"""The ``send-test`` command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from outbox_mail.cli import options
from outbox_mail.cli.commands.preview import (
    Locale,
    Parameters,
    Sample,
    SchemaVersion,
    build_preview_request,
    compose_email,
    load_preview_settings,
    load_templates,
    print_image_warnings,
)
from outbox_mail.cli.environment import (
    DATABASE_VARIABLE,
    connect_database,
    read_setting,
)
from outbox_mail.cli.output import create_console, escape_control_characters, print_json
from outbox_mail.errors import ConfigurationError, UsageError

if TYPE_CHECKING:
    from outbox_mail.mail.providers.base import ComposedEmail
    from outbox_mail.operations.preview import PreviewRequest
    from outbox_mail.settings import Settings

Name = Annotated[str, typer.Argument(metavar="TEMPLATE", help="The template's name.")]


def send_test(
    template: Name,
    to: Annotated[str, typer.Option("--to", help="The recipient address.")],
    parameters: Parameters = None,
    sample: Sample = None,
    locale: Locale = None,
    schema_version: SchemaVersion = None,
    provider: Annotated[
        str | None, typer.Option("--provider", help="The provider to use. Default: the first one configured.")
    ] = None,
    enqueue: Annotated[
        bool, typer.Option("--enqueue", help="Enqueue the email for the workers instead of sending it directly.")
    ] = False,
    json: options.Json = False,
) -> None:
    """Send a test email and print the provider's response.

    The email has an X-Outbox-Mail-Test header. The command exits with 1 if the provider does not accept the email.
    """
    templates = load_templates()
    request = build_preview_request(templates, template, parameters, sample, locale, schema_version)
    # Render even with --enqueue, so that a template error does not create a dead letter.
    content = request.render(templates)
    print_image_warnings(content)
    if enqueue and provider:
        raise UsageError(
            "--enqueue, --provider",
            "are mutually exclusive",
            "Remove --provider, because the routing rules choose the provider of an enqueued email",
        )
    if enqueue:
        _enqueue_test_email(request, to, json=json)
        return
    settings = load_preview_settings()
    report = _send_directly(settings, compose_email(settings, content, template, to), provider)
    if json:
        print_json(report)
    else:
        _print_send_result(report, to)
    raise typer.Exit(0 if report["accepted"] else 1)


def _send_directly(settings: Settings, mail: ComposedEmail, name: str | None) -> dict[str, Any]:
    from outbox_mail.errors import ProviderError
    from outbox_mail.mail.providers.base import Deadline, RecipientState
    from outbox_mail.mail.providers.capability_check import check_and_send
    from outbox_mail.mail.providers.config import load_provider_config
    from outbox_mail.mail.providers.console import PROVIDER_NOT_SET_MESSAGE
    from outbox_mail.mail.staging_safeguards import GuardedProvider, load_staging_restrictions
    from outbox_mail.operations.doctor.oauth import share_tokens_with_workers

    if settings.provider_is_missing:
        raise ConfigurationError(PROVIDER_NOT_SET_MESSAGE)
    config = load_provider_config(settings)
    urls = config.urls
    name = name or next(iter(urls))
    if name not in urls:
        raise UsageError("--provider", f"there is no provider {name[:80]!r}", f"Choose from: {', '.join(urls)}")
    provider = config.create_provider(name)
    if read_setting(DATABASE_VARIABLE):
        share_tokens_with_workers({name: provider}, settings, command="send-test")
    report: dict[str, Any] = {"provider": name, "message_id": mail.message_id, "provider_message_id": None}
    staging = load_staging_restrictions(settings)
    if staging:
        provider = GuardedProvider(provider, staging)
        if staging.dry_run:
            return report | {"accepted": False, "code": "dry_run", "text": "OUTBOX_MAIL_DRY_RUN is set"}
    try:
        result = check_and_send(provider, mail, Deadline.after(settings.send_deadline_seconds))
    except ProviderError as error:
        return report | {"accepted": False, "code": error.code, "text": str(error)}
    finally:
        provider.close()
    refused = [outcome for outcome in result.outcomes.values() if outcome.state != RecipientState.ACCEPTED]
    if refused:
        return report | {"accepted": False, "code": refused[0].code, "text": "; ".join(one.text for one in refused)}
    return report | {"accepted": True, "code": "", "text": "", "provider_message_id": result.provider_message_id}


def _print_send_result(report: dict[str, Any], to: str) -> None:
    if report["accepted"]:
        line = f"{report['provider']} accepted the email for {to} as {report['message_id']}"
    else:
        line = f"{report['provider']} did not accept the email: {report['code']} {report['text']}"
    create_console().print(escape_control_characters(line), soft_wrap=True)


def _enqueue_test_email(request: PreviewRequest, to: str, *, json: bool) -> None:
    from outbox_mail import enqueue
    from outbox_mail.operations.preview import TEST_HEADER

    with connect_database() as connection:
        id_ = enqueue(
            connection,
            to=to,
            template=request.template,
            parameters=dict(request.parameters),
            locale=request.locale,
            schema_version=request.schema_version,
            headers=TEST_HEADER,
            tags=["test"],
        )
    if json:
        print_json({"id": id_})
    else:
        create_console().print(f"{id_}\nTrack delivery with: outbox-mail show {id_}", soft_wrap=True)
