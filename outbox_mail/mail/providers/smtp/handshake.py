"""From connecting to the moment when mails may be sent: greeting, EHLO, TLS, AUTH."""

from __future__ import annotations

import base64
import socket
import ssl
from dataclasses import dataclass, replace
from typing import Final

from outbox_mail.errors import ErrorClass, ProviderError, Reach
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.smtp.classify import Stage
from outbox_mail.mail.providers.smtp.errors import refusal
from outbox_mail.mail.providers.smtp.options import BY_TOKEN, Auth, SmtpOptions, Tls
from outbox_mail.mail.providers.smtp.replies import Reply
from outbox_mail.mail.providers.smtp.transport import Trouble, Wire, WireError, connect
from outbox_mail.net.tcp import is_loopback

_MAX_EXTENSIONS: Final = 100
_MAX_COMMAND: Final = 510
"""Without its CRLF (RFC 5321 §4.5.3.1.4)."""


@dataclass(frozen=True, slots=True)
class Ready:
    """A connection on which mails may be sent, and what the server offers: keyword in capitals → its parameters."""

    wire: Wire
    extensions: dict[str, str]


def open_connection(options: SmtpOptions, context: ssl.SSLContext | None, deadline: Deadline) -> Ready:
    """Connect, greet, protect, log in.

    Raises ``ProviderError`` (transient: not reachable, not now; operator: certificate, STARTTLS or AUTH missing, wrong
    password, not welcome) or ``WireError``; the socket is closed then.
    """
    tokens = options.tokens
    if tokens is None:
        return _open(options, context, deadline)
    token = tokens.current(deadline)
    try:
        return _open(replace(options, password=token), context, deadline)
    except ProviderError as error:
        if error.code != "smtp_535":
            raise
    # It may have been revoked before its time.
    return _open(replace(options, password=tokens.instead_of(token, deadline)), context, deadline)


def _open(options: SmtpOptions, context: ssl.SSLContext | None, deadline: Deadline) -> Ready:
    wire = connect(options.host, options.port, deadline)
    try:
        return Ready(wire, _shake_hands(wire, options, context))
    except BaseException:
        wire.close()
        raise


def _shake_hands(wire: Wire, options: SmtpOptions, context: ssl.SSLContext | None) -> dict[str, str]:
    protected = False
    if options.tls is Tls.IMPLICIT and context:
        wire.start_tls(context, options.host)
        protected = True
    greeting = _greeting(wire, options)
    if not greeting.positive:
        raise refusal(options, greeting, Stage.CONNECT)
    extensions = _greet(wire, options)
    if not protected and options.tls in {Tls.REQUIRED, Tls.OPTIONAL} and context:
        if "STARTTLS" in extensions:
            wire.write(b"STARTTLS\r\n")
            reply = wire.read_reply()
            if not reply.positive:
                raise refusal(options, reply, Stage.CONNECT)
            wire.start_tls(context, options.host)
            protected = True
            # What was offered in the clear counts no more (RFC 3207 §4.2).
            extensions = _greet(wire, options)
        elif options.tls is Tls.REQUIRED:
            raise ProviderError(
                "smtp_tls_unavailable",
                f"{options.host} does not offer STARTTLS. Use smtps:// if it speaks TLS from the first byte, or add "
                "?tls=none if the way to it is safe without",
                error_class=ErrorClass.OPERATOR,
                reach=Reach.ALL,
            )
    if options.username is not None:
        _log_in(wire, options, extensions, protected=protected)
    return extensions


def _greeting(wire: Wire, options: SmtpOptions) -> Reply:
    try:
        return wire.read_reply()
    except WireError as error:
        if error.trouble is not Trouble.TIMEOUT or options.tls is Tls.IMPLICIT:
            raise
        raise WireError(
            error.trouble,
            "the server did not greet before the deadline. If it speaks TLS from the first byte, as at port 465, write "
            "smtps://",
        ) from None


def _greet(wire: Wire, options: SmtpOptions) -> dict[str, str]:
    name = (options.ehlo or _own_name() or wire.local_address()).encode()
    wire.write(b"EHLO " + name + b"\r\n")
    reply = wire.read_reply()
    if reply.positive:
        return _extensions(reply)
    if reply.code == 421 or reply.code < 500:
        raise refusal(options, reply, Stage.CONNECT)
    wire.write(b"HELO " + name + b"\r\n")
    reply = wire.read_reply()
    if not reply.positive:
        raise refusal(options, reply, Stage.CONNECT)
    return {}


def _extensions(reply: Reply) -> dict[str, str]:
    offered: dict[str, str] = {}
    for line in reply.raw.split(b"\n")[1 : 1 + _MAX_EXTENSIONS]:
        # "AUTH=LOGIN" is how servers before RFC 2554 wrote it, and some still do besides.
        words = line.decode("ascii", "replace").upper().replace("=", " ", 1).split()
        if words:
            offered[words[0]] = " ".join([offered.get(words[0], ""), *words[1:]]).strip()
    return offered


def _own_name() -> str:
    # Not getfqdn: it asks the DNS, without a timeout.
    name = socket.gethostname()
    return name if "." in name and name.isascii() and name.replace(".", "").replace("-", "").isalnum() else ""


def _log_in(wire: Wire, options: SmtpOptions, extensions: dict[str, str], *, protected: bool) -> None:
    if not protected and options.tls is not Tls.NONE and not is_loopback(options.host):
        raise ProviderError(
            "smtp_tls_unavailable",
            f"{options.host} offers no TLS, and a password is not sent in the clear. Add ?tls=none if the way is safe",
            error_class=ErrorClass.OPERATOR,
            reach=Reach.ALL,
        )
    offered = extensions.get("AUTH", "").split()
    mechanism = next((each for each in options.mechanisms if each.name in offered), None)
    if mechanism is None:
        raise ProviderError(
            "smtp_auth_unavailable",
            f"{options.host} does not offer AUTH {' or '.join(each.name for each in options.mechanisms)}. "
            "Take the user name out of the provider URL, or use the port for submission (587 or 465)",
            error_class=ErrorClass.OPERATOR,
            reach=Reach.ALL,
        )
    steps = _steps(mechanism, options)
    for place, step in enumerate(steps, start=1):
        wire.write(step + b"\r\n")
        reply = wire.read_reply()
        if place < len(steps) and reply.code == 334:
            continue
        if reply.code == 334 and mechanism in BY_TOKEN:
            # A refusal: its reason, in JSON, says less than the reply that follows once it is acknowledged.
            wire.write(b"\r\n" if mechanism is Auth.XOAUTH2 else b"AQ==\r\n")
            reply = wire.read_reply()
        elif reply.code == 235 and place == len(steps):
            return
        raise refusal(options, reply, Stage.AUTH)


def _steps(mechanism: Auth, options: SmtpOptions) -> list[bytes]:
    """What the client says, line by line."""
    if mechanism is Auth.LOGIN:
        parts = (options.username, options.password)
        return [b"AUTH LOGIN", *(base64.b64encode((part or "").encode()) for part in parts)]
    message = options.plain_token() if mechanism is Auth.PLAIN else options.bearer_message(mechanism)
    command, encoded = f"AUTH {mechanism.name}".encode(), base64.b64encode(message)
    whole = command + b" " + encoded
    # A token may be longer than a command (RFC 4954 §4): it then answers the server's empty question.
    return [whole] if len(whole) <= _MAX_COMMAND or mechanism is Auth.PLAIN else [command, encoded]


def within(deadline: Deadline, seconds: float) -> Deadline:
    """The earlier of ``deadline`` and ``seconds`` from now."""
    return Deadline(min(deadline.at, Deadline.after(seconds).at))
