"""HTML files are decoded with their declared charset, or rejected."""

import pytest

from outbox_mail.mail.templates.storage.encoding import decode_template_file

TEXT = "Merhaba Ayşe,\r\nİstanbul'dan ağır bir kış: “ılık” çay 12 €\r\n"


@pytest.mark.parametrize(
    "meta",
    [
        '<meta http-equiv="Content-Type" content="text/html; charset={}">',
        "<meta http-equiv=Content-Type content='text/html; charset={}'>",
        '<META CHARSET="{}" />',
        "<meta\n charset={}>",
    ],
)
@pytest.mark.parametrize(
    ("encoding", "label"),
    [
        ("cp1254", "windows-1254"),
        ("cp1254", "ISO-8859-9"),
        ("utf-8", "windows-1254"),
        ("utf-16", "unicode"),
        ("utf-8-sig", "UTF-8"),
    ],
)
def test_declared_charset_is_used_and_rewritten(meta: str, encoding: str, label: str) -> None:
    page = f"<html>\n<!-- saved -->\n<head>{meta}</head><body>{TEXT}charset=koi8-r</body></html>"

    read = decode_template_file(page.replace("{}", label).encode(encoding), "body.html")

    assert read.lower() == page.replace("{}", "utf-8").lower()


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (TEXT.encode("cp1254"), "not UTF-8"),
        (f"<meta charset=utf-8>{TEXT}".encode("cp1254"), "not UTF-8"),
        # Bytes that are invalid in the code page, and invalid charset names.
        (b"<meta charset=windows-1254>\x81", "not valid cp1254"),
        (b"<meta charset=hex>\xff", "not UTF-8"),
        (b"<meta charset=unicode_escape>\xff", "not UTF-8"),
    ],
)
def test_code_page_is_never_guessed(data: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        decode_template_file(data, "body.html")


def test_text_file_cannot_declare_charset() -> None:
    said = "<meta charset=windows-1254>"

    assert decode_template_file(said.encode(), "body.txt") == said
    with pytest.raises(ValueError, match="not UTF-8"):
        decode_template_file(f"{said}ş".encode("cp1254"), "body.txt")


def test_charset_scan_is_bounded() -> None:
    page = "<meta " * 200_000

    assert decode_template_file(page.encode(), "body.html") == page
