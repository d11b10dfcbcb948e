"""Suppression lists are read in the forms that spreadsheets and providers save."""

import pytest

from outbox_mail.errors import UsageError
from outbox_mail.operations.feedback.suppression_csv import SuppressionFile, parse_suppressions_csv
from outbox_mail.operations.feedback.suppressions import SuppressionKind


def parse(content: str | bytes, column: str | None = None) -> SuppressionFile:
    data = content.encode() if isinstance(content, str) else content
    return parse_suppressions_csv(data, default_kind=SuppressionKind.MANUAL, column=column)


@pytest.mark.parametrize(
    "content",
    [
        "a@example.com\nB@example.com",
        "E-posta\r\na@example.com\r\n\r\nb@example.com\r\n",
        "7;a@example.com\r8;b@example.com\r",
        "7|a@example.com\n8|b@example.com\n",
        "a@example.com,Ali\nb@example.com,Email\n",
        'id,note,email,created\n7,"550 <c@example.com>,\nunknown",a@example.com,1\n,,b@example.com,2',
        "sep=;\nMade by c@example.com\n;;\nName;E-Mail\nŞule;a@example.com\nAli; b@example.com \n".encode("cp1254"),
        "Name\tEmail Address\nŞule\ta@example.com\nName\tEmail Address\nAli\tAli <b@example.com>\n".encode("utf-16"),
        "sender,recipient\nshop@example.com,a@example.com\nshop@example.com,b@example.com".encode("utf-8-sig"),
    ],
)
def test_layouts(content: str | bytes) -> None:
    assert parse(content) == SuppressionFile([(f"{name}@example.com", SuppressionKind.MANUAL) for name in "ab"])


def test_kinds_are_read_and_soft_bounces_are_skipped() -> None:
    names = ["HardBounce", "Spam Complaint", "unsubscribed", "Soft bounce", "not a spam complaint"]

    parsed = parse("Email Address,Suppression Reason\n" + "\n".join(f"a@example.com,{name}" for name in names))

    assert [kind for _, kind in parsed.entries] == ["hard_bounce", "complaint", "complaint"]
    assert parsed.soft_bounces == 1
    assert parsed.unknown == 1


def test_invalid_rows_are_reported_by_line() -> None:
    parsed = parse("email\na@example.com\nşule@example.com\nb@example.com,c@example.com\nali".encode("cp1254"))

    assert [line for line, _ in parsed.invalid] == [3, 4, 5]


def test_column_can_be_named() -> None:
    assert parse("Kimden,Kime\na@example.com,b@example.com", "kime").entries == [("b@example.com", "manual")]


@pytest.mark.parametrize(
    "content",
    [
        "",
        "Kimden,Kime\na@example.com,b@example.com",
        "email,Email\na@example.com,b@example.com",
        'email,note\na@example.com,"open\nb@example.com,',
        b"PK\x03\x04\x00\x00",
    ],
)
def test_unclear_files_are_rejected(content: str | bytes) -> None:
    with pytest.raises(UsageError):
        parse(content)
