"""Text files are decoded from the encodings that editors and shells use, or rejected with a reason."""

import codecs
from pathlib import Path

import pytest

from outbox_mail.config.files import decode_text
from outbox_mail.mail.providers.config import read_providers_file
from outbox_mail.mail.providers.url import Secret

SAVED = ("utf-8", "utf-8-sig", "utf-16", "utf-16-be with mark")


def saved(text: str, how: str) -> bytes:
    return codecs.BOM_UTF16_BE + text.encode("utf-16-be") if how == SAVED[-1] else text.encode(how)


@pytest.mark.parametrize("how", SAVED)
def test_supported_encodings_yield_same_text(how: str, tmp_path: Path) -> None:
    assert decode_text(saved("Sipariş", how)) == "Sipariş"

    secret = tmp_path / "secret"
    secret.write_bytes(saved("s3cr3t\r\n", how))
    assert Secret("password", path=secret).read() == "s3cr3t"
    providers = tmp_path / "providers.toml"
    providers.write_bytes(saved("# Sağlayıcı\r\n[providers.main]\r\nurl = 'memory:'\r\n", how))
    assert read_providers_file(providers, {}).urls == {"main": "memory:"}


@pytest.mark.parametrize(
    "content",
    [b"\xff\xfea", *map("Ayşe".encode, ("cp1254", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"))],
)
def test_any_other_encoding_is_rejected_with_the_reason(content: bytes) -> None:
    with pytest.raises(ValueError, match="not UTF-8"):
        decode_text(content)
