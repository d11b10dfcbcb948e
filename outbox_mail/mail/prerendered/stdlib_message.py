"""Convert an ``email.message.Message``, choosing its envelope as ``smtplib.SMTP.send_message()`` does."""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from copy import copy, deepcopy
from email import policy
from email.errors import MessageError
from email.generator import BytesGenerator
from email.headerregistry import Address
from email.message import Message
from io import BytesIO
from typing import Any, Final

from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.addresses.header_format import format_address_header
from outbox_mail.mail.addresses.parse import parse_mailbox
from outbox_mail.mail.addresses.recipient import Recipient
from outbox_mail.mail.headers.decoding import decode_header_text
from outbox_mail.mail.headers.fields import WORKER_HEADERS, is_unsendable_thread_header, tidy_thread_header
from outbox_mail.mail.prerendered.addresses import ConvertedAddress, convert_address, parse_address_header
from outbox_mail.mail.prerendered.mime import SerializedEmail, parse_serialized_email
from outbox_mail.mail.prerendered.request import FinishedEmail, build_request, validate_sender_domains
from outbox_mail.mail.request import MessageRequest
from outbox_mail.outbox.write.caller_warnings import warn_caller
from outbox_mail.outbox.write.lazy_strings import is_string_like
from outbox_mail.outbox.write.text_encoding import replace_unstorable_characters

_ADDRESS_HEADERS: Final = frozenset(
    {"to", "cc", "reply-to", "sender", "resent-from", "resent-sender", "resent-to", "resent-cc"}
)
_LINE_BREAK: Final = re.compile(r"[\r\n]+([ \t]?)")
_FOLD: Final = re.compile(r"\r?\n(?=[ \t])")


def convert_message(
    message: object, from_addr: object, to_addrs: object, store: str | None, *, sensitive: object
) -> MessageRequest:
    """Validate the arguments of ``enqueue_message()``, and return a request for ``build_email_rows()``."""
    if not isinstance(message, Message):
        raise InvalidRequestError(
            "message",
            f"expected an email.message.Message, got {type(message).__module__}.{type(message).__name__}",
            "Pass an EmailMessage, or parse the email with email.message_from_bytes()",
        )
    if not isinstance(sensitive, bool):
        raise InvalidRequestError("sensitive", f"expected a bool, got {type(sensitive).__name__}", "Pass True or False")
    message = _tidy_unsendable_thread_headers(message)
    _reject_header_injection(message)
    _warn_about_repeated_recipient_headers(message)
    prefix = _select_header_prefix(message)
    sender, envelope_sender = _read_senders(message, prefix, from_addr)
    groups = {name for name in ("to", "cc", "reply-to") if _has_group(_get_header(message, name))}
    email = FinishedEmail(
        serialized=_serialize(message),
        subject=decode_header_text(_get_header(message, "subject")),
        sender=sender,
        envelope_sender=envelope_sender,
        recipients=_read_recipients(message, prefix, to_addrs),
        to=_parse_addresses(_get_header(message, "to")),
        cc=_parse_addresses(_get_header(message, "cc")),
        reply_to=_parse_addresses(_get_header(message, "reply-to")),
        kept_headers={"date", "message-id", *groups},
    )
    return build_request(email, store, sensitive=sensitive)


def _tidy_unsendable_thread_headers(message: Message) -> Message:
    """Return a copy whose In-Reply-To and References can be sent."""
    headers = []
    for name, value in message.raw_items():
        if not is_unsendable_thread_header(name, _FOLD.sub("", _decode_8bit(str(value)))):
            headers.append((name, value))
        elif ids := tidy_thread_header(value):
            headers.append((name, ids))
    return _copy_with_headers(message, headers)


def _reject_header_injection(message: Message) -> None:
    """Refuse a line break that would start another header. The ``compat32`` policy accepts one when it is set."""
    for name, value in message.raw_items():
        # A subject often contains customers' text, so its line breaks become spaces instead.
        if name.lower() == "subject":
            continue
        if any(line and line[0] not in " \t" for line in str(value).splitlines()[1:]):
            raise InvalidRequestError(f"message[{name[:80]!r}]", "the header has a line break", "Remove it")


def _warn_about_repeated_recipient_headers(message: Message) -> None:
    # Merging them would show customers to each other if one message is reused in a loop.
    names = [name.title() for name, _ in message.raw_items()]
    for name in ("To", "Cc", "Bcc"):
        if names.count(name) > 1:
            warn_caller(
                f"message: it has more than one {name} header, and only the first is used. List the addresses in one "
                f"header, or call `del message[{name!r}]` before you set it again"
            )


def _select_header_prefix(message: Message) -> str:
    """Return the prefix of the headers that give the envelope (RFC 5322 §3.6.6)."""
    count = sum(name.lower() == "resent-date" for name, _ in message.raw_items())
    if count > 1:
        raise InvalidRequestError(
            "message", "it has more than one block of Resent- headers", "Remove all but the most recent block"
        )
    return "Resent-" if count else ""


def _read_senders(message: Message, prefix: str, from_addr: object) -> tuple[str | None, str | None]:
    """Return the From address and the envelope sender, which is None if it is the same address."""
    author = _read_sender_header(message, "From")
    envelope: ConvertedAddress | None
    if from_addr is None:
        envelope = _read_sender_header(message, f"{prefix}Sender") or _read_sender_header(message, f"{prefix}From")
    elif from_addr in ("", "<>"):
        envelope = ConvertedAddress("", "")
    else:
        envelope = _validate_sender("from_addr", _convert_argument("from_addr", from_addr))
    if author is None and envelope is not None and envelope.text:
        author = envelope
    sender = None if author is None else author.text
    if envelope is None or (author is not None and author.envelope == envelope.envelope):
        return sender, None
    return sender, envelope.envelope


def _read_sender_header(message: Message, name: str) -> ConvertedAddress | None:
    value = _get_header(message, name)
    if not value:
        return None
    return _validate_sender(f"message[{name!r}]", convert_address(value))


def _validate_sender(field: str, address: ConvertedAddress) -> ConvertedAddress:
    if address.error is not None:
        raise InvalidRequestError(field, address.error.problem, "Use one address, such as 'Shop <shop@example.com>'")
    validate_sender_domains([address.envelope], field, "the address")
    return address


def _read_recipients(message: Message, prefix: str, to_addrs: object) -> list[ConvertedAddress]:
    recipients = []
    if to_addrs is None:
        for name in ("To", "Cc", "Bcc"):
            recipients += _parse_addresses(_get_header(message, prefix + name))
    else:
        for index, value in enumerate(_list_addresses(to_addrs)):
            if value:
                recipients.append(_convert_argument(f"to_addrs[{index}]", value))
    if not recipients:
        raise InvalidRequestError(
            "to_addrs",
            "there is no recipient",
            f"Pass at least one address, or omit to_addrs and set the {prefix}To, {prefix}Cc or {prefix}Bcc header",
        )
    return recipients


def _list_addresses(to_addrs: object) -> list[object]:
    if is_string_like(to_addrs) or isinstance(to_addrs, (bytes, Mapping)) or not isinstance(to_addrs, Iterable):
        return [to_addrs]
    return list(to_addrs)


def _convert_argument(field: str, value: object) -> ConvertedAddress:
    """Convert an envelope address. A value of the wrong type is a programming error, so it raises."""
    is_pair = isinstance(value, tuple) and len(value) == 2
    if is_pair or is_string_like(value) or isinstance(value, (Recipient, Address)):
        return convert_address(value)
    raise InvalidRequestError(field, f"expected an email address, got {type(value).__name__}", "Pass a string")


def _get_header(message: Message, name: str) -> str:
    """Return the first header with this name as one line, or an empty string.

    The value is the one that was set, because serializing damages internationalized addresses.
    """
    for key, value in message.raw_items():
        if key.lower() == name.lower():
            return _unfold(value)
    return ""


def _unfold(value: object) -> str:
    if value is None:
        return ""
    text = _decode_8bit(str(value))
    return _LINE_BREAK.sub(lambda found: found[1] or " ", replace_unstorable_characters(text)).strip()


def _decode_8bit(text: str) -> str:
    """Decode the bytes that the parser has kept as surrogates."""
    with suppress(UnicodeEncodeError):
        return text.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    return text


def _parse_addresses(value: str) -> list[ConvertedAddress]:
    """Return the addresses in a header, including unusable ones."""
    value = value.strip(", ")
    # This also reads a name with an unquoted comma, which the standard parser takes for two addresses.
    whole = convert_address(value)
    if whole.error is None:
        return [whole]
    addresses = [address for address in parse_address_header(value) if address.text]
    if not addresses and value and not _has_group(value):
        # The worker reports a header that cannot be parsed, so that its recipients do not vanish unnoticed.
        return [whole]
    return addresses


def _has_group(value: str) -> bool:
    """Return whether an address header may contain a group (``Team: a@example.com;``), which no column can hold."""
    return ";" in value.partition(":")[2]


def _serialize(message: Message) -> SerializedEmail:
    written = BytesIO()
    output_policy: Any = message.policy
    if getattr(output_policy, "utf8", False):
        output_policy = output_policy.clone(utf8=False)
    try:
        mail = _copy_part(message)
        for name in WORKER_HEADERS:
            del mail[name]
        if "Content-Type" not in mail:
            mail["Content-Type"] = "text/plain"
        # smtplib changes lines that start with "From " to ">From ", which only mbox files need.
        BytesGenerator(written, mangle_from_=False, policy=output_policy).flatten(mail)
    except (MessageError, LookupError, TypeError, ValueError) as error:
        raise InvalidRequestError(
            "message",
            f"it cannot be serialized ({type(error).__name__})",
            "Check that message.as_bytes() works, and that every part with non-ASCII text has a charset",
        ) from error
    return parse_serialized_email(written.getvalue())


def _copy_part(part: Message) -> Message:
    """Return a copy to serialize, because serializing modifies a message. The copy shares the bodies."""
    headers = [(name, _encode_structured_header(name, value)) for name, value in part.raw_items()]
    duplicate = _copy_with_headers(part, headers)
    if part.is_multipart():
        children: Any = part.get_payload()
        if part.get_content_type() == "multipart/signed":
            duplicate.set_payload(deepcopy(children))
        else:
            duplicate.set_payload([_copy_part(child) for child in children])
    return duplicate


def _copy_with_headers(part: Message, headers: Iterable[tuple[str, Any]]) -> Message:
    duplicate = copy(part)
    # Deleting a header gives the copy its own list of headers, even if there is no such header.
    del duplicate["Content-Type"]
    for name, _ in part.raw_items():
        del duplicate[name]
    for name, value in headers:
        duplicate.set_raw(name, value)
    return duplicate


def _encode_structured_header(name: str, value: Any) -> Any:
    """Encode non-ASCII addresses and file names, which would otherwise be encoded with the syntax around them."""
    text = _unfold(value)
    if text.isascii():
        return value
    if name.lower() in _ADDRESS_HEADERS and not _has_group(text):
        addresses = _parse_addresses(text)
        if not addresses or any(address.error for address in addresses):
            return value
        header = format_address_header(name, [parse_mailbox(address.text) for address in addresses], downgrade=True)
    elif name.lower().startswith("content-"):
        header = policy.default.header_factory(name, text).fold(policy=policy.default)
    else:
        return value
    return header.partition(":")[2].strip()
