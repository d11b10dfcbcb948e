"""Django emails for comparing the outbox backend with Django's SMTP backend."""

from email.message import MIMEPart
from email.mime.text import MIMEText
from typing import Any

from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.utils.functional import lazystr

BINARY = bytes(range(256))
CALENDAR = f"BEGIN:VCALENDAR\r\nMETHOD:REQUEST\r\nSUMMARY:{'Встреча' * 9}\r\n {'отдела' * 6}\r\nEND:VCALENDAR\r\n"
CSV = "Товар;Количество\r\n1;Чайник\r\n"
SIGNED = (
    b'From: shop@example.com\nTo: ada@example.com\nSubject: Signed\nContent-Type: multipart/signed; boundary="b"\n\n'
    b"--b\nContent-Type:text/plain;\n\tcharset=utf-8\n\nPay 10 \n"
    b"--b\nContent-Type: application/pgp-signature\n\nsignature\n--b--\n"
)


class OptOutMessage(EmailMessage):
    def recipients(self) -> list[str]:
        return [address for address in super().recipients() if "gone@" not in address]


class ArchivedMessage(EmailMessage):
    def recipients(self) -> list[str]:
        return [*super().recipients(), "archive@example.com"]


class RewrittenMessage(EmailMessage):
    def message(self, **options: Any) -> Any:
        mail = super().message(**options)
        for name, value in (
            ("Subject", "Değişti"),
            ("From", "Büro <desk@example.com>"),
            ("Message-ID", "<own@x.test>"),
        ):
            del mail[name]
            mail[name] = value
        del mail["Cc"]
        mail["X-Tag"] = "first"
        mail["X-Tag"] = "second"
        return mail


class RawMessage(EmailMessage):
    """Sends the bytes in ``body`` as the whole email, as signing libraries do."""

    def message(self, **_options: Any) -> SignedMessage:  # noqa: F821 - as if imported under TYPE_CHECKING
        return self

    def as_bytes(self, **_options: Any) -> bytes:
        return self.body.replace(b"\n", b"\r\n")


def build_message(kind: type[EmailMessage] = EmailMultiAlternatives, **attributes: Any) -> EmailMessage:
    message = kind("Order", "Thank you", "shop@example.com", ["ada@example.com"])
    for attachment in attributes.pop("attachments", ()):
        message.attach(*attachment)
    for alternative in attributes.pop("alternatives", ()):
        message.attach_alternative(*alternative)
    vars(message).update(attributes)
    return message


def build_inline_image() -> Any:
    part = MIMEPart()
    part.set_content(BINARY, "image", "png", disposition="inline", cid="<logo>")
    return part


TEXTS = {
    "empty": "",
    "Turkish": "Günaydın,\nyour order is on its way to you.\n",
    "Cyrillic": "Здравствуйте! Заказ отправлен.\n",
    "emoji": "🎉" * 400,
    "long line": "word " * 500,
    "dots": ".\n..\nFrom here on, café\n.",
    "line endings": "one\r\ntwo\rthree é and the rest of the line\n\n\n",
    "trailing spaces": "this line, señor, ends in spaces  \n-- \n=41 and a tab\t\n",
    "NUL": "a\0b",
    "Jinja": "{{ 7 * 7 }} {% raw %}",
}
SUBJECTS = [
    "",
    "Hoş geldin 🎉",
    "注文" * 60,
    "word " * 80 + "end",
    "=?utf-8?q?Caf=C3=A9?=",
    r"C:\users é",
    lazystr("L"),
]
ADDRESSES = [
    "Ayşe Yılmaz <ayse@example.com>",
    '"Lovelace, Ada" <ada@example.com>',
    '"Müller, Jörg" <joerg@example.com>',
    "=?utf-8?q?Ay=C5=9Fe?= <ayse@example.com>",
    "o'hara+tag@example.com",
    '"two words"@example.com',
    "info@örnek.example",
    "a@ab--cd.example.com",
    "admin@localhost",
    "ada@example.com (Ada)",
    lazystr("lazy@example.com"),
]
HEADERS = [
    ("X-Empty", ""),
    ("X-Note", "Siparişiniz"),
    ("X-Long", "word " * 1000 + "end"),
    ("X-Odd!Name", "a"),
    ("X-SMTPAPI", '{"category": ["orders"]}'),
    ("Return-Path", "<bounces@example.com>"),
    ("Content-Language", "tr"),
    ("Content-MD5", "Q2hlY2s="),
    ("Sender", "Büro <office@example.com>"),
    ("From", "Ayşe <ayse@other.example>"),
    ("To", "Customers <list@example.com>"),
    ("To", "Team: ada@example.com, bob@example.com;"),
    ("Cc", "shown@example.com"),
    ("Reply-To", "a@example.com, Bob <b@example.com>"),
    ("Reply-To", "nobody"),
    ("Date", "Tue, 03 Mar 2026 09:30:00 +0300"),
    ("Message-ID", "<order.1@example.com>"),
    ("In-Reply-To", "order.1@example.com"),
    ("References", "<a@example.com> <b@example.com>"),
    ("List-Unsubscribe", "https://example.com/out"),
    ("List-Unsubscribe", f"<https://example.com/out/{'t' * 120}>"),
    ("Auto-Submitted", "Auto-Generated"),
    ("Resent-To", "else@example.com"),
]


def build_deliverable_messages() -> dict[str, EmailMessage]:
    """Return the emails that must arrive alike through both backends, by name."""
    files = [
        ("встреча.ics", CALENDAR.encode(), "text/calendar"),
        ("goods.csv", CSV.encode("utf-8-sig"), "text/csv"),
        ("legacy.csv", CSV.encode("cp1251"), "text/csv"),
        ("700 kB.pdf", BINARY * 2800, "application/pdf"),
        ("empty.bin", b"", None),
        (f"{'uzun ş ' * 20}.pdf", BINARY, None),
        (None, BINARY, "image/png"),
        ("django.eml", build_message(subject="Şikayet", body=CSV), "message/rfc822"),
        ("raw.eml", b"Subject: Inner\n\nText\n", "message/rfc822"),
        ("python.eml", MIMEText("Inner"), "message/rfc822"),
    ]
    cases: dict[str, dict[str, Any]] = {
        "HTML only": {"content_subtype": "html", "body": "<p>é</p>"},
        "legacy charset": {"encoding": "iso-8859-9", "body": "Günaydın", "subject": "Hoş"},
        "inline image": {
            "alternatives": [("<img src=cid:logo>", "text/html")],
            "attachments": [(build_inline_image(),)],
        },
        "invitation": {"alternatives": [(CALENDAR, "text/calendar")]},
        "cc only": {"to": [], "cc": ["c@example.com"]},
        "repeated recipient": {"cc": ["ada@example.com"], "bcc": ["ada@example.com", ""]},
        "many recipients": {"to": [f"u{number}@example.com" for number in range(60)]},
        "many headers": {"extra_headers": {f"X-{number}": "a" for number in range(60)}},
        "several in one reply_to": {"reply_to": ["a@example.com, b@example.com"]},
        "one opted out": {"kind": OptOutMessage, "to": ["ada@example.com", "Gone <gone@example.com>"]},
        "all of To opted out": {"kind": OptOutMessage, "to": ["gone@example.com"], "bcc": ["b@example.com"]},
        "added recipient": {"kind": ArchivedMessage},
        "rewritten": {"kind": RewrittenMessage, "cc": ["hidden@example.com"]},
        "signed": {"kind": RawMessage, "body": SIGNED},
    }
    for name, text in TEXTS.items():
        cases[f"body {name}"] = {"body": text}
        cases[f"parts {name}"] = {"alternatives": [(text, "text/html")], "attachments": [("a.txt", text)]}
    for address in ADDRESSES:
        cases[f"from {address}"] = {"from_email": address, "reply_to": [address], "bcc": [address]}
        cases[f"to {address}"] = {"to": [address]}
        cases[f"rewritten to {address}"] = {"kind": RewrittenMessage, "to": [address]}
    cases |= {f"subject {subject[:20]}": {"subject": subject} for subject in SUBJECTS}
    cases |= {f"{name}: {value[:30]}": {"extra_headers": {name: value}} for name, value in HEADERS}
    cases |= {f"file {file[0]}": {"attachments": [file]} for file in files}
    return {name: build_message(**attributes) for name, attributes in cases.items()}
