"""From the arguments of enqueue to a row: everything is checked here, before anything is written."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, Required

from outbox_mail.constants import MAX_ATTACHMENTS, MAX_MAIL_BYTES, MAX_RECIPIENTS
from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.addresses import parse_mailbox
from outbox_mail.mail.addresses.canonical import Address, canonical_mailbox, canonical_mailboxes
from outbox_mail.mail.attachments.reference import Attachment
from outbox_mail.mail.headers.fields import checked_headers
from outbox_mail.mail.secrets.keys import SETTING, keys_of_producer
from outbox_mail.mail.secrets.stored_parameters import encrypted
from outbox_mail.mail.sender_domains import sender_domains_of_producer
from outbox_mail.mail.templates.names import is_template_name, locale_chain
from outbox_mail.outbox.write.json_object import json_object
from outbox_mail.outbox.write.options import Steering, given_arguments, steering_row
from outbox_mail.outbox.write.table_spec import Row
from outbox_mail.outbox.write.text_encoding import array_text, json_text, line_text, require_room, version_text


class MessageRequest(Steering, total=False):
    """One message of ``enqueue_many``: the keyword arguments of ``enqueue``."""

    to: Required[Address | Iterable[Address]]
    template: Required[str]
    parameters: Mapping[str, Any] | None
    cc: Address | Iterable[Address]
    bcc: Address | Iterable[Address]
    attachments: Iterable[Attachment]
    locale: str | None
    sender: Address | None
    reply_to: Address | Iterable[Address]
    headers: Mapping[str, str] | None
    schema_version: int
    sensitive: Iterable[str]


_ARGUMENTS: Final = frozenset(MessageRequest.__annotations__)


def checked_row(request: Mapping[str, Any]) -> Row:
    """The row for one request; raises ``InvalidRequestError`` that names the argument."""
    given = given_arguments(request, _ARGUMENTS, ("to", "template"))
    row = steering_row(given)
    row["template"] = _template(request["template"])
    row["parameters"] = json_object("parameters", given["parameters"]) if "parameters" in given else "{}"
    row["schema_version"] = (
        version_text("schema_version", given["schema_version"]) if "schema_version" in given else "1"
    )
    _add_recipients(row, request)
    if "reply_to" in given and (reply_to := canonical_mailboxes("reply_to", given["reply_to"])):
        row["reply_to"] = array_text(reply_to)
    if "sender" in given:
        row["sender"] = _sender(given["sender"])
    if "locale" in given:
        row["locale"] = _locale(given["locale"])
    if "headers" in given and (headers := checked_headers("headers", given["headers"])):
        row["headers"] = json_text(headers)
    if "attachments" in given and (attachments := _attachments(given["attachments"])):
        row["attachments"] = json_text(attachments)
    require_room(row, "parameters")
    if "sensitive" in given:
        # Last, since what is encrypted takes a third more: a key must not make a message too large.
        row["parameters"] = _encrypted(row, given["sensitive"])
    return row


def _encrypted(row: Row, names: object) -> str:
    """The row's parameters, of which those that are named can be read by workers alone."""
    if isinstance(names, (str, bytes)) or not isinstance(names, Iterable):
        raise InvalidRequestError("sensitive", f"{type(names).__name__} is not a list", 'Pass names: ["code"]')
    parameters = json.loads(row["parameters"])
    listed = list(names)
    for name in listed:
        if name not in parameters:
            raise InvalidRequestError("sensitive", f"there is no parameter {str(name)[:100]!r}", "Mend the name")
    if not listed:
        return row["parameters"]
    keys = keys_of_producer()
    if keys is None:
        raise InvalidRequestError(
            "sensitive", "this process has no key to encrypt with", f"Set {SETTING} here, as for the workers"
        )
    return json_text(encrypted(row["id"], parameters, listed, keys))


def _template(value: object) -> str:
    name = line_text("template", value, 200)
    if not is_template_name(name):
        raise InvalidRequestError(
            "template",
            f"{name!r} is not a template's name",
            "Use letters, digits, '_', '-', '.', with '/' between folders, six at most",
        )
    return name


def _sender(value: Any) -> str:
    sender = canonical_mailbox("sender", value)
    domains = sender_domains_of_producer()
    if domains is not None and not domains.allow(parse_mailbox(sender).envelope):
        raise InvalidRequestError(
            "sender", "no mail is sent from its domain", f"Use one of {', '.join(sorted(domains.allowed))}"
        )
    return sender


def _add_recipients(row: Row, request: Mapping[str, Any]) -> None:
    count = 0
    for name in ("to", "cc", "bcc"):
        if name in request and (mailboxes := canonical_mailboxes(name, request[name])):
            row[name] = array_text(mailboxes)
            count += len(mailboxes)
    if count == 0:
        raise InvalidRequestError("to", "there is no recipient", "Name at least one address in to, cc or bcc")
    if count > MAX_RECIPIENTS:
        raise InvalidRequestError(
            "to", f"there are {count} recipients", f"Use {MAX_RECIPIENTS} at most, or one message for each"
        )


def _locale(value: object) -> str:
    locale = line_text("locale", value, 35)
    chain = locale_chain(locale)
    if not chain:
        raise InvalidRequestError("locale", f"{locale!r} is not a language tag", "Write it as tr, tr-TR or pt_BR")
    # The form of POSIX, tr_TR.UTF-8, is for nobody who reads the table.
    return chain[0] if "." in locale or "@" in locale else locale


def _attachments(value: Any) -> list[dict[str, Any]]:
    if isinstance(value, (Attachment, str, bytes, Mapping)) or not isinstance(value, Iterable):
        raise InvalidRequestError("attachments", f"{type(value).__name__} is not a list", "Pass a list of Attachment")
    listed = list(value)
    if len(listed) > MAX_ATTACHMENTS:
        raise InvalidRequestError("attachments", f"there are {len(listed)}", f"Use {MAX_ATTACHMENTS} at most")
    for index, attachment in enumerate(listed):
        if not isinstance(attachment, Attachment):
            raise InvalidRequestError(
                f"attachments[{index}]",
                f"{type(attachment).__name__} is not an Attachment",
                "Make it by Attachment.ref(…)",
            )
    if (size_bytes := sum(attachment.size_bytes or 0 for attachment in listed)) > MAX_MAIL_BYTES:
        raise InvalidRequestError(
            "attachments", f"they have {size_bytes} bytes together", f"Use {MAX_MAIL_BYTES} at most, or pass links"
        )
    return [attachment.as_json() for attachment in listed]
