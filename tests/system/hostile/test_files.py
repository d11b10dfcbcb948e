"""Configuration files that are endless devices or pipes, or contain pathological TOML."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from outbox_mail.cli.commands.preview import _read_parameters_option as parameters_in
from outbox_mail.config.files import parse_toml, read_toml
from outbox_mail.config.secret_files import read_secret
from outbox_mail.errors import ConfigurationError, UsageError
from outbox_mail.mail.providers.url import Secret
from outbox_mail.mail.templates.manifest import parse_manifest
from outbox_mail.manifests import Manifests

pytestmark = pytest.mark.bounds(cpu_seconds=1, memory_mb=50)

ENDLESS = Path("/dev/zero")


@pytest.mark.parametrize(
    "read",
    [
        lambda: read_toml(ENDLESS, "the file of providers"),
        lambda: read_secret({"X_FILE": str(ENDLESS)}, "X"),
        lambda: Secret("password", path=ENDLESS).read(),
        lambda: parameters_in(str(ENDLESS)),
    ],
    ids=["settings", "a secret", "a provider's secret", "parameters"],
)
def test_endless_file_is_rejected(read: Callable[[], Any]) -> None:
    with pytest.raises((ConfigurationError, UsageError), match=r"larger than \d+ bytes"):
        read()


def test_endless_manifest_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "T").mkdir()
    (tmp_path / "T/subject.txt").touch()
    (tmp_path / "T/template.toml").symlink_to(ENDLESS)

    with pytest.raises(ConfigurationError, match="larger than"):
        Manifests(tmp_path).get_manifest("T")


@pytest.mark.parametrize(
    "text",
    [
        "a = " + "[" * 100_000,
        "a = " + "{a=" * 50_000,
        "a" + ".a" * 100_000 + " = 1",
        "[a" + ".a" * 100_000 + "]",
        "''" + " . ''" * 50_000 + " = 1",
        '"a"' + '."a.b"' * 40_000 + " = 1",
        "a = " + "9" * 200_000,
        "a = '''" + "'\n" * 100_000,
        "a = [" + "#\n" * 100_000,
    ],
    ids=["lists", "tables", "a key", "a header", "empty keys", "quoted keys", "a number", "quotes", "comments"],
)
def test_pathological_manifest_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="invalid TOML"):
        parse_manifest(text)


def test_long_keys_and_long_texts_are_read() -> None:
    text = "One. Two. three.four " * 10_000
    key = ".".join("a" * 100)

    assert parse_toml(f'{key} = 1\nb = "{text}"\nc = "{"a" * 200_000}"')["b"] == text
