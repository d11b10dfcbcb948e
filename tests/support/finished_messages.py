"""Emails as applications build them with the standard library, each with the arguments to send it with."""

from collections.abc import Callable
from email import message_from_bytes, policy
from email.header import Header
from email.headerregistry import Address
from email.message import EmailMessage, Message
from email.mime.application import MIMEApplication
from email.mime.image import MIMEImage
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from email.utils import formataddr, formatdate
from typing import Any

BINARY = bytes(range(256)) * 4
CALENDAR = "BEGIN:VCALENDAR\r\nMETHOD:REQUEST\r\nBEGIN:VEVENT\r\nSUMMARY:Görüşme\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n"
DATE = "Tue, 01 Sep 2026 10:00:00 +0300"
RAW_8BIT = """From: Mağaza <shop@example.com>
To: Ayşe <ayse@example.com>,
 bob@example.com
Bcc: hidden@example.com
Subject: Günaydın
 dünya
MIME-Version: 1.0
Content-Type: multipart/mixed; boundary=b

--b
Content-Type: text/plain; charset=utf-8
Content-Transfer-Encoding: 8bit

Günaydın
--b
Content-Type: application/pdf
Content-Disposition: attachment; filename="özet.pdf"
Content-Transfer-Encoding: base64

JVBERg==
--b--
""".encode()


def build_message(body: str = "Hello\n", **headers: Any) -> EmailMessage:
    """Return a text email. An underscore in a header's name stands for a hyphen, and None omits the header."""
    message = EmailMessage()
    message.set_content(body)
    return add_headers(message, **headers)


def add_headers(message: Any, **headers: Any) -> Any:
    defaults = {"From": "Shop <shop@example.com>", "To": "ada@example.com", "Subject": "Order 42"}
    for name, value in (defaults | headers).items():
        if value is not None:
            message[name.replace("_", "-")] = value
    return message


def build_alternatives() -> EmailMessage:
    message = build_message()
    message.add_alternative('<p>Günaydın</p><img src="cid:logo">', subtype="html")
    message.get_payload(1).add_related(BINARY, "image", "png", cid="<logo>")
    message.add_attachment(BINARY, maintype="application", subtype="pdf", filename="özet raporu.pdf")
    message.add_attachment("a;ş\n", subtype="csv", filename="a.csv")
    return message


def build_invitation() -> EmailMessage:
    message = build_message()
    message.add_alternative(CALENDAR, subtype="calendar", params={"method": "REQUEST"})
    return message


def build_forwarded() -> EmailMessage:
    message = build_message()
    message.add_attachment(build_message("Günaydın\n", To="Ayşe <ayse@example.com>", Subject="Şikayet"))
    return message


def build_utf8_policy() -> EmailMessage:
    message = add_headers(EmailMessage(policy.SMTPUTF8), To="Ayşe <ayse@example.com>", Sender="Büro <b@example.com>")
    message.set_content("Günaydın\n")
    message.add_attachment(BINARY, maintype="application", subtype="pdf", filename="özet.pdf")
    return message


def build_legacy_multipart() -> Message:
    message = MIMEMultipart("related")
    message.attach(MIMEText("<p>Günaydın</p>", "html", "iso-8859-9"))
    image = MIMEImage(BINARY, "png")
    image["Content-ID"] = "<logo>"
    message.attach(image)
    to = formataddr(("Yılmaz, Ayşe", "ayse@example.com"))
    return add_headers(message, To=to, Bcc="hidden@example.com", Subject=Header("Günaydın " * 20 + "!", "utf-8"))


def build_like_airflow() -> Message:
    """Return an email with comma-joined headers and no Bcc header, whose recipients are passed separately."""
    message = MIMEMultipart("mixed")
    message.attach(MIMEText("<b>Görev</b> failed", "html", "utf-8"))
    file = MIMEApplication(BINARY, Name="task.log")
    file["Content-Disposition"] = 'attachment; filename="task.log"'
    file["Content-ID"] = "<task.log>"
    message.attach(file)
    to, cc = "ada@example.com, bob@example.com", "cem@example.com, Dan <dan@example.com>"
    return add_headers(message, To=to, CC=cc, Subject="Görev failed", Date=formatdate(0), X_Dag="daily")


def build_with_two_to_headers() -> Message:
    message = add_headers(MIMEText("Hello\n"))
    message["To"] = "second@example.com"
    return message


RESENT = {
    "Resent_Date": DATE,
    "Resent_From": "Büro <desk@example.com>",
    "Resent_To": "bob@example.com",
    "Resent_Cc": "cem@example.com",
    "Resent_Bcc": "hidden@example.com",
}
AIRFLOW_RECIPIENTS = [f"{name}@example.com" for name in ("ada", "bob", "cem", "dan", "hidden")]

SAMPLES: dict[str, tuple[Callable[[], Message], dict[str, Any]]] = {
    "text": (build_message, {}),
    "alternatives, images and attachments": (build_alternatives, {}),
    "calendar": (build_invitation, {}),
    "forwarded": (build_forwarded, {}),
    "8-bit body": (lambda: build_message("Günaydın\n" * 3), {}),
    "dots": (lambda: build_message(".\n..\n.a\n"), {}),
    "cc and bcc": (lambda: build_message(Cc="bob@example.com", Bcc="Hidden <hidden@example.com>, c@example.com"), {}),
    "only bcc": (lambda: build_message(To=None, Bcc="hidden@example.com"), {}),
    "only cc": (lambda: build_message(To=None, Cc="bob@example.com"), {}),
    "sender": (lambda: build_message(Sender="Büro <desk@example.com>", Reply_To="Help <help@example.com>"), {}),
    "resent": (lambda: build_message(Bcc="hidden.before@example.com", **RESENT), {}),
    "resent sender": (lambda: build_message(Resent_Sender="clerk@example.com", **RESENT), {}),
    "group": (lambda: build_message(To="Team: ada@example.com, Ayşe <ayse@example.com>;", Cc="A: b@example.com;"), {}),
    "empty group": (lambda: build_message(To="Customers:;", Bcc="hidden@example.com"), {}),
    "names": (
        lambda: build_message(
            From=Address("Mağaza", "shop", "example.com"),
            To=[Address("Yılmaz, Ayşe", "ayse", "example.com"), Address('A "B" <c>', "bob", "example.com")],
            Subject="Siparişiniz yolda 🎉 " * 5 + "!",
        ),
        {},
    ),
    "own headers": (
        lambda: build_message(
            Date=DATE,
            Message_ID="<order.42@example.com>",
            References="<a@example.com> <b@example.com>",
            List_Unsubscribe="<https://example.com/u>",
            X_Note="Günaydın",
        ),
        {},
    ),
    "utf-8 policy": (build_utf8_policy, {}),
    "compat32": (build_legacy_multipart, {}),
    "parsed": (lambda: message_from_bytes(build_alternatives().as_bytes(), policy=policy.default), {}),
    "parsed with compat32": (lambda: message_from_bytes(build_legacy_multipart().as_bytes()), {}),
    "airflow": (build_like_airflow, {"from_addr": "Shop <shop@example.com>", "to_addrs": AIRFLOW_RECIPIENTS}),
    "envelope": (
        lambda: build_message(To="Ayşe <list@example.com>", Cc="bob@example.com", Bcc="hidden.unused@example.com"),
        {"from_addr": "bounces@example.com", "to_addrs": ("hidden@example.com", "bob@example.com")},
    ),
    "one envelope recipient": (build_message, {"to_addrs": "hidden@example.com"}),
    "null sender": (build_message, {"from_addr": ""}),
}
