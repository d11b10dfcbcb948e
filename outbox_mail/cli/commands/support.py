"""The ``retry``, ``resend`` and ``download`` commands."""

import secrets
import sys
from pathlib import Path
from typing import Annotated

import typer

from outbox_mail.cli import options
from outbox_mail.cli.environment import connect_database
from outbox_mail.cli.output import create_console, escape_control_characters, print_json
from outbox_mail.cli.parsing import get_operator_name
from outbox_mail.errors import RefusedError
lazy from outbox_mail.operations.filters import parse_message_id
lazy from outbox_mail.operations.messages.downloads import download_attachment, download_eml
lazy from outbox_mail.operations.messages.resend import resend_email
lazy from outbox_mail.operations.messages.retry_now import RETRY_NOTICE, retry_now
lazy from outbox_mail.settings import load_settings

MessageId = Annotated[str, typer.Argument(metavar="ID", help="The message's id.")]


def retry(
    id_: MessageId, *, reason: options.Reason, by: options.OperatorName = None, json: options.Json = False
) -> None:
    """Retry a PENDING email now instead of waiting for its next attempt.

    For a FAILED email, use requeue. For a SENT email, use resend.

    Pauses, rate limits and ordering keys still apply. An email that is scheduled with send_at cannot be sent early.
    """
    message_id = parse_message_id(id_)
    with connect_database() as connection:
        retry_now(connection, message_id, by=get_operator_name(by), reason=reason)
    if json:
        print_json({"action": "retry", "id": message_id})
    else:
        create_console().print(f"{message_id} {RETRY_NOTICE}", soft_wrap=True)


def resend(
    id_: MessageId,
    *,
    reason: options.Reason,
    to: Annotated[
        str | None, typer.Option(help="Send to this address only. The original may be FAILED, and is then discarded.")
    ] = None,
    idempotency_key: Annotated[
        str | None, typer.Option(help="Repeating the command with the same key and --to sends no further email.")
    ] = None,
    by: options.OperatorName = None,
    json: options.Json = False,
) -> None:
    """Send a SENT email again as a new message, optionally to a corrected address.

    For a FAILED email to the same address, use requeue. If PENDING, use retry.

    The new message uses the template version that the original was sent with, or prints a warning and uses the current
    one. Email whose sensitive parameters have been removed cannot be resent. Only email with a readable template and no
    sensitive parameters can be sent to an address that was not among its recipients. Exits with 1 if the copy cannot be
    rendered, or if all recipients are on the suppression list. The copy keeps a send_at that is still in the future.
    """
    message_id = parse_message_id(id_)
    with connect_database() as connection:
        result = resend_email(
            connection,
            message_id,
            load_settings(),
            by=get_operator_name(by),
            reason=reason,
            idempotency_key=secrets.token_hex() if idempotency_key is None else idempotency_key,
            to=to,
        )
    if result.warning:
        sys.stderr.write(f"outbox-mail: warning: {escape_control_characters(result.warning)}\n")
    if json:
        print_json({"action": "resend", "original": message_id, "id": result.id, "created": result.created})
    else:
        outcome = "Queued" if result.created else "Already queued"
        create_console().print(f"{outcome} as {result.id}. {result.describe_original()}".rstrip(), soft_wrap=True)


def download(
    id_: MessageId,
    *,
    attachment: Annotated[
        int | None, typer.Option(help="Save only the attachment with this number, counting from 1.")
    ] = None,
    output: Annotated[
        Path | None, typer.Option(help="The file to create. Default: ID.eml or the attachment's name.")
    ] = None,
    by: options.OperatorName = None,
    json: options.Json = False,
) -> None:
    """Save an email as an .eml file, or save one of its attachments.

    Sensitive parameters are hidden, and the download is recorded in the audit log. An existing file is never replaced.
    """
    message_id = parse_message_id(id_)
    settings = load_settings()
    name = get_operator_name(by)
    with connect_database() as connection:
        if attachment is None:
            downloaded = download_eml(connection, message_id, settings, by=name)
        else:
            downloaded = download_attachment(connection, message_id, attachment, settings, by=name)
    path = output or Path(downloaded.filename)
    try:
        path.touch(mode=0o600, exist_ok=False)
        path.write_bytes(downloaded.data)
    except OSError as error:
        raise RefusedError(f"--output: cannot create {path}: {error.strerror}. Choose another path") from None
    if json:
        print_json({"path": str(path), "size_bytes": len(downloaded.data), "caveats": downloaded.caveats})
        return
    if downloaded.caveats:
        sys.stderr.write(f"outbox-mail: {escape_control_characters(downloaded.caveats)}\n")
    create_console().print(f"Saved {escape_control_characters(str(path))}.", soft_wrap=True)
