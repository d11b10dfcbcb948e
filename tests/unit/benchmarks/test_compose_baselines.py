"""The baselines of the ``compose`` benchmark must build the same email as our composer."""

from collections.abc import Callable
from email import message_from_bytes, policy

import pytest

from benchmarks import compose
from outbox_mail.mail.message import Message

HEADERS = ("From", "To", "Subject", "Date", "Message-ID", "Auto-Submitted")


def describe_email(data: bytes) -> list[object]:
    """Return the decoded headers and the type, file name and content of each part."""
    mail = message_from_bytes(data, policy=policy.default)
    found: list[object] = [str(mail[name]) for name in HEADERS]
    for part in mail.walk():
        content = None if part.is_multipart() else part.get_content()
        found.append(
            (
                part.get_content_type(),
                part.get_filename(),
                content.splitlines() if isinstance(content, str) else content,
            )
        )
    return found


@pytest.mark.parametrize("case", compose.CASES, ids=lambda case: case.name)
@pytest.mark.parametrize("baseline", [compose.compose_with_stdlib, compose.compose_with_mime])
def test_baseline_builds_an_equivalent_email(
    baseline: Callable[[compose.Case, Message, str], bytes], case: compose.Case
) -> None:
    message, address = compose.build_message()
    data = baseline(case, message, address)

    assert describe_email(data) == describe_email(compose.compose_with_outbox(case, message, address))
    assert data.count(b"\n") == data.count(b"\r\n")
