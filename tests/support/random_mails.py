"""Generate seeded random emails and compare them with what arrives.

The comparison uses the standard library's parser, which shares no code with the composer.
"""

import email
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.header import decode_header, make_header
from email.message import EmailMessage, Message
from email.policy import default
from email.utils import getaddresses, parsedate_to_datetime
from typing import Any, Final
from uuid import UUID

from outbox_mail.errors import InvalidRequestError
from outbox_mail.mail.addresses import canonicalize_mailbox, parse_mailbox
from outbox_mail.mail.attachments import validation
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.compose.content import RenderedContent
from outbox_mail.mail.headers import validate_headers
from outbox_mail.mail.message import Message as Row
from outbox_mail.testing.sample_rows import build_claimed_message

_WORDS: Final = (
    *("Order", "Sipariş", "İstanbul", "漢字", "שלום", "مرحبا", "Ünïcödé", "e\u0301", "👨‍👩‍👧", "🌷", "naïve", "Straße"),
    *("a,b", 'say "hi"', "back\\slash", "(aside)", "x@y", "a;b:c", "=?utf-8?q?a?=", "=?", "?=", "=20", "=", "%41", "'"),
    *(
        "From ",
        ".",
        "..",
        "--",
        "-- ",
        " ",
        "  ",
        "\t",
        "\xa0",
        "x" * 80,
        "y" * 1100,
        "https://x.test/?a=b&c=d#e",
        "&amp;",
    ),
)
_BREAKS: Final = ("\n", "\r\n", "\r", "\n.\n", "\n\n", "\nFrom here\n", "\x00", "\x0b", "\x1b[31m", "\x85", "\u2028")
_LOCALS: Final = ("a", "A.b+c", "x" * 64, '"a b"', '"<\\">"', "o'brien", "no-reply", "#$%&'*+-/=?^_`{|}~", "user.name")
_DOMAINS: Final = (
    "example.com",
    "örnek.example",
    "localhost",
    "例子.test",
    "mail.x.local",
    "EXAMPLE.org",
    "a-b.c-d.test",
)
_HEADERS: Final = ("X-A", "X-Long-Name-Of-A-Field", "Organization", "x" * 76, "X-Ünsafe", "Comments")
_TYPES: Final = (
    "application/pdf",
    "text/csv; charset=utf-8",
    "image/png",
    "x/y+z",
    "text/plain",
    "application/vnd.x-part",
)
_SIZES: Final = (0, 1, 2, 56, 57, 58, 300, 5000, 70_000)
_STARTS_AT: Final = datetime(1971, 1, 1, tzinfo=UTC)


@dataclass(frozen=True, slots=True)
class RandomMail:
    """The composer's input for one email."""

    row: Row
    content: RenderedContent
    files: tuple[LoadedAttachment, ...]


def random_mails(seed: int, count: int) -> Iterator[RandomMail]:
    """Yield ``count`` emails, determined by ``seed``."""
    chance = random.Random(seed)
    for _ in range(count):
        yield _mail(chance)


def _mail(chance: random.Random) -> RandomMail:
    row: dict[str, Any] = {
        "id": UUID(int=chance.getrandbits(128)),
        "to": [_mailbox(chance) for _ in range(chance.choice((1, 1, 1, 2, 5, 40)))],
        "cc": [_mailbox(chance) for _ in range(chance.choice((0, 0, 1, 3)))],
        "bcc": [f"hidden{chance.randrange(9)}@bcc.test" for _ in range(chance.choice((0, 0, 1, 3)))],
        "reply_to": [_mailbox(chance) for _ in range(chance.choice((0, 0, 1, 2)))],
        "sender": _mailbox(chance),
        "headers": _headers(chance),
        "created_at": _STARTS_AT + timedelta(seconds=chance.randrange(4_000_000_000)),
    }
    html = _text(chance) if chance.random() < 0.7 else None
    text = _text(chance) if html is None or chance.random() < 0.8 else None
    files = [_file(chance) for _ in range(chance.choice((0, 0, 0, 1, 3)))]
    if html is not None and chance.random() < 0.3:
        files.append(LoadedAttachment("logo.png", "image/png", chance.randbytes(200), "logo"))
        if chance.random() < 0.7:
            html += '<img src="cid:logo">'
    return RandomMail(build_claimed_message(**row), RenderedContent(_subject(chance), text, html), tuple(files))


def _pieces(chance: random.Random, most: int, breaks: tuple[str, ...] = ()) -> str:
    made = []
    for _ in range(chance.randrange(most)):
        kind = chance.random()
        if kind < 0.2:
            made.append(chr(chance.choice((chance.randrange(0x20, 0x7F), chance.randrange(0xA0, 0xD800), 0x1F600))))
        elif breaks and kind < 0.35:
            made.append(chance.choice(breaks))
        else:
            made.append(chance.choice(_WORDS))
        if chance.random() < 0.5:
            made.append(" ")
    return "".join(made)


def _text(chance: random.Random) -> str:
    return _pieces(chance, chance.choice((3, 10, 10, 60)), _BREAKS)


def _subject(chance: random.Random) -> str:
    return _pieces(chance, chance.choice((2, 8)), _BREAKS)[:2000]


def _mailbox(chance: random.Random) -> str:
    address = f"{chance.choice(_LOCALS)}@{chance.choice(_DOMAINS)}"
    return canonicalize_mailbox("to", (_pieces(chance, 6), address))


def _headers(chance: random.Random) -> dict[str, str]:
    made: dict[str, str] = {}
    if chance.random() < 0.3:
        urls = (f"<https://x.test/{'u' * chance.randrange(300)}{n}>" for n in range(chance.randrange(1, 4)))
        made["List-Unsubscribe"] = ", ".join(urls)
    for _ in range(chance.choice((0, 0, 1, 3))):
        try:
            made |= validate_headers("headers", {chance.choice(_HEADERS): _pieces(chance, 8)})
        except InvalidRequestError:
            continue
    return made


def _file(chance: random.Random) -> LoadedAttachment:
    while True:
        name = _pieces(chance, 5).replace("/", "")[:200] + chance.choice((".pdf", ".çsv", ""))
        try:
            validation.validate_filename(name)
        except ValueError:
            continue
        return LoadedAttachment(name, chance.choice(_TYPES), chance.randbytes(chance.choice(_SIZES)))


def differences(mail: RandomMail, arrived: bytes) -> list[str]:
    """Return the differences between an email and its parsed, received form."""
    parsed = email.message_from_bytes(arrived, policy=default)
    raw = email.message_from_bytes(arrived)
    found = [f"defect: {defect!r}" for part in parsed.walk() for defect in part.defects]
    if (
        not arrived.isascii()
        or arrived.count(b"\n") != arrived.count(b"\r\n")
        or arrived.count(b"\r") != arrived.count(b"\n")
    ):
        found.append("not 7-bit, or a lone CR or LF")
    if any(len(line) > 998 for line in arrived.split(b"\r\n")):
        found.append("a line of more than 998")
    for part, wanted, got in (*_head(mail, parsed, raw), *_body(mail, parsed)):
        if wanted != got:
            found.append(f"{part}: {wanted!r} became {got!r}"[:1000])
    return found


def _head(mail: RandomMail, parsed: EmailMessage, raw: Message) -> Iterator[tuple[str, object, object]]:
    row = mail.row
    for name, mailboxes in (("From", [row.sender or ""]), ("To", row.to), ("Cc", row.cc), ("Reply-To", row.reply_to)):
        wanted = [(box.display_name, box.envelope) for box in map(parse_mailbox, mailboxes)]
        yield name, wanted, _mailboxes(raw, name) if raw[name] is not None else []
        specs = [address.addr_spec for address in parsed[name].addresses] if parsed[name] is not None else []
        yield f"{name} by addr_spec", [address for _, address in wanted], specs
    yield "Bcc", (None, False), (raw["Bcc"], "bcc.test" in raw.as_string())
    yield (
        "Subject",
        re.sub(r"[\x00-\x20\x7f-\x9f\u2028\u2029]+", " ", mail.content.subject).strip(" "),
        parsed["Subject"],
    )
    yield "Date", row.created_at, parsedate_to_datetime(raw["Date"])
    yield "Message-ID", f"<{row.id.hex}@mail.x.test>", raw["Message-ID"]
    for name, value in (row.headers or {}).items():
        yield name, value, str(make_header(decode_header(re.sub(r"\r?\n", "", raw[name] or ""))))


def _mailboxes(message: Message, name: str) -> list[tuple[str, str]]:
    # ``policy.default`` puts spaces between the encoded words of one name.
    unfolded = re.sub(r"\r?\n", "", message[name])
    return [(str(make_header(decode_header(shown))), address) for shown, address in getaddresses([unfolded])]


def _body(mail: RandomMail, parsed: EmailMessage) -> Iterator[tuple[str, object, object]]:
    parts = [part for part in parsed.walk() if not part.is_multipart()]
    texts = {part.get_content_subtype(): part for part in parts if part.get_content_disposition() is None}
    for subtype, wanted in (("plain", mail.content.text), ("html", mail.content.html)):
        payload = texts[subtype].get_payload(decode=True) if subtype in texts else None
        got = payload.decode().replace("\r\n", "\n") if isinstance(payload, bytes) else None
        yield subtype, None if wanted is None else canonical(wanted), got
    files = [part for part in parts if part.get_content_disposition() is not None]
    yield (
        "files",
        sorted((file.filename, file.content_type.partition(";")[0], file.data) for file in mail.files),
        sorted((_filename(part), part.get_content_type(), part.get_payload(decode=True)) for part in files),
    )
    shown = "cid:logo" in (mail.content.html or "")
    inline = [part["Content-ID"] for part in files if part.get_content_disposition() == "inline"]
    yield "inline", ["<logo>"] if shown else [], inline


def canonical(text: str) -> str:
    """Normalise line endings, replace control characters with spaces and add a final newline."""
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    text = re.sub(r"[\x00-\x08\x0b-\x1f\x7f]", " ", text)
    return text if text.endswith("\n") else f"{text}\n"


def _filename(part: EmailMessage) -> str:
    # Read the header directly, because ``get_filename`` strips whitespace.
    return str(part["Content-Disposition"].params["filename"])
