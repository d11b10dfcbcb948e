"""Compare the composer with the standard library's ``EmailMessage`` and its legacy ``email.mime`` API.

All three build the same emails alternately in one process. The result is the median ratio over the rounds. CPU time is
measured, so that other work on the machine has little effect. Every email has a new recipient, so that our cache of
parsed addresses gives no advantage.
"""

import gc
import itertools
import random
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from email.header import Header
from email.headerregistry import Address
from email.message import EmailMessage
from email.mime.application import MIMEApplication
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from email.policy import SMTP, compat32
from email.utils import format_datetime, formataddr
from typing import Final
from uuid import UUID

from benchmarks.harness import AtLeast, build_parser, compute_median_ratio, report
from outbox_mail.mail.compose import LoadedAttachment, RenderedContent, compose
from outbox_mail.mail.message import Message

ROUNDS: Final = 30
DATED: Final = datetime(2026, 3, 5, 12, 30, tzinfo=UTC)
MESSAGE: Final = Message(
    id=UUID("0198f0a1-2b3c-7d4e-8f50-61728394a5b6"),
    to=["Ayşe Yılmaz <ayse@example.com>"],
    cc=[],
    bcc=[],
    template="ORDER_CONFIRMED",
    parameters={},
    schema_version=1,
    attachments=[],
    created_at=DATED,
    claims=1,
    attempt_count=0,
)
_LINES: Final = ("Merhaba Ayşe, 42 numaralı siparişiniz yola çıktı.", "Hello Ada, your order number 42 is on its way.")
TURKISH, ENGLISH = (
    RenderedContent(
        subject=line,
        text="\n".join([line] * 12) + "\n",
        html="<html><body>\n" + f"<p style='color:#333'>{line}</p>\n" * (5000 // (len(line) + 30)) + "</body></html>\n",
    )
    for line in _LINES
)
FILE: Final = LoadedAttachment("invoice.pdf", "application/pdf", random.Random(1).randbytes(100_000))
_NAME: Final = "Ayşe Yılmaz"
_LEGACY_SMTP: Final = compat32.clone(linesep="\r\n")
_recipient_numbers = itertools.count()


@dataclass(frozen=True, slots=True)
class Case:
    """A sample email and its target speed-ups over ``EmailMessage`` and ``email.mime``."""

    name: str
    content: RenderedContent
    files: tuple[LoadedAttachment, ...]
    target: float
    mime_target: float


CASES: Final = (
    Case("text_html", TURKISH, (), 10, 4),
    Case("text_html_ascii", ENGLISH, (), 10, 6),
    Case("attachment_100kb", TURKISH, (FILE,), 5, 7),
)


def build_message() -> tuple[Message, str]:
    """Return a message for a new recipient, and that recipient's bare address."""
    address = f"customer{next(_recipient_numbers)}@example.com"
    return replace(MESSAGE, to=[f"{_NAME} <{address}>"]), address


def compose_with_outbox(case: Case, message: Message, _address: str) -> bytes:
    """Compose one email with this library."""
    return compose(
        message,
        case.content,
        case.files,
        default_sender="Shop <shop@example.com>",
        message_id_domain="mail.example.com",
    ).data


def compose_with_stdlib(case: Case, message: Message, address: str) -> bytes:
    """Compose the same email with ``EmailMessage``."""
    mail = EmailMessage()
    mail["From"] = Address("Shop", addr_spec="shop@example.com")
    mail["To"] = Address(_NAME, addr_spec=address)
    mail["Subject"] = case.content.subject
    mail["Date"] = format_datetime(DATED)
    mail["Message-ID"] = f"<{message.id.hex}@mail.example.com>"
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(case.content.text or "")
    mail.add_alternative(case.content.html or "", subtype="html")
    for file in case.files:
        maintype, _, subtype = file.content_type.partition("/")
        mail.add_attachment(file.data, maintype=maintype, subtype=subtype, filename=file.filename)
    return mail.as_bytes(policy=SMTP)


def compose_with_mime(case: Case, message: Message, address: str) -> bytes:
    """Compose the same email with ``email.mime``."""
    content = case.content
    # Without an explicit boundary, the generator compiles a regular expression for every multipart.
    bodies = [MIMEText(content.text or "", "plain"), MIMEText(content.html or "", "html")]
    mail = MIMEMultipart("alternative", f"=_a{message.id.hex}", bodies)
    if case.files:
        mail = MIMEMultipart("mixed", f"=_m{message.id.hex}", [mail])
    for file in case.files:
        part = MIMEApplication(file.data, file.content_type.partition("/")[2])
        part.add_header("Content-Disposition", "attachment", filename=file.filename)
        mail.attach(part)
    mail["From"] = "Shop <shop@example.com>"
    mail["To"] = formataddr((_NAME, address))
    mail["Subject"] = content.subject if content.subject.isascii() else Header(content.subject, "utf-8")
    mail["Date"] = format_datetime(DATED)
    mail["Message-ID"] = f"<{message.id.hex}@mail.example.com>"
    mail["Auto-Submitted"] = "auto-generated"
    return mail.as_bytes(policy=_LEGACY_SMTP)


def _time_microseconds(make: Callable[[Case, Message, str], bytes], case: Case, times: int) -> float:
    messages = [build_message() for _ in range(times)]
    start = time.process_time_ns()
    for message, address in messages:
        make(case, message, address)
    return (time.process_time_ns() - start) / times / 1000


def measure(case: Case, rounds: int = ROUNDS) -> list[tuple[float, float, float]]:
    """Return the microseconds per email of our composer, ``EmailMessage`` and ``email.mime`` in each round."""
    times = 5 if case.files else 20
    turns = []
    for _ in range(rounds):
        gc.collect()
        # The faster composers build more emails, so that the three turns take about equally long.
        turns.append(
            (
                _time_microseconds(compose_with_outbox, case, times * 10),
                _time_microseconds(compose_with_stdlib, case, times),
                _time_microseconds(compose_with_mime, case, times * 3),
            )
        )
    return turns


def main(arguments: list[str] | None = None) -> int:
    """Run the benchmark, and return its exit code."""
    options = build_parser("compose", "Composing against the standard library.").parse_args(arguments)
    ratios, targets = {}, {}
    print(f"{'µs per email':<18}{'ours':>14}{'EmailMessage':>14}{'email.mime':>14}")
    for case in CASES:
        turns = measure(case)
        print(f"{case.name:<18}" + "".join(f"{statistics.median(each):>14.1f}" for each in zip(*turns, strict=True)))
        ratios[case.name] = compute_median_ratio([(stdlib, mine) for mine, stdlib, _ in turns])
        ratios[f"{case.name}_vs_mime"] = compute_median_ratio([(mime, mine) for mine, _, mime in turns])
        targets |= {case.name: AtLeast(case.target), f"{case.name}_vs_mime": AtLeast(case.mime_target)}
    return report("compose", ratios, targets, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
