"""``--env-file``, with files as editors, shells and other tools save them."""

import os
from pathlib import Path

import pytest

from outbox_mail.cli.main import apply_env_files
from outbox_mail.config.env_file import read_env_file
from outbox_mail.errors import ConfigurationError, UsageError
from tests.support.command_runner import CommandRunner


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / ".env"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_encodings_and_line_endings(file: Path, encoding: str, newline: str) -> None:
    file.write_text('A=Ayşe\n\n# comment\nKEY="one\ntwo"\nB=1', encoding, newline=newline)
    assert read_env_file(file, {}) == {"A": "Ayşe", "KEY": "one\ntwo", "B": "1"}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("  export A = b \t # comment", "b"),
        ("A=b\N{NO-BREAK SPACE}", "b"),
        ("A= # comment", ""),
        ("A=#b", "#b"),
        ("'A'='b'# comment", "b"),
        ('A="b\\\\"\nB="c"', "b\\"),
        (r"A='it\'s \n'", r"it's \n"),
        (r'A="\"b\"\n\d"', '"b"\n\\d'),
        ("A=Ada's Shop <a@example.com>", "Ada's Shop <a@example.com>"),
        ("A=p#ss=pa$$WORD$x$(y", "p#ss=pa$$WORD$x$(y"),
        ("A=$2b$12$ABC", "$2b$12$ABC"),
        ("A='${PWD} # text'", "${PWD} # text"),
        ("A=file://$PWD/files", "file:///shop/files"),
        (r'A="\$PWD"', "$PWD"),
        ('B=1\nA="${B}${C:-2}"', "12"),
        (r"A=C:\new\templates", r"C:\new\templates"),
        ("A=1\nPWD\nA=2", "2"),
    ],
)
def test_values(file: Path, text: str, value: str) -> None:
    file.write_text(text)
    assert read_env_file(file, {"PWD": "/shop"})["A"] == value


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("A: secret", "NAME=value"),
        ("secret", "NAME=value"),
        ('A="secret', "quotes"),
        ("OUTBOX_MAIL_REDIRECT_TO secret@example.com", "NAME=value"),
        ("OUTBOX_MAIL_REDIRECT_TO:secret@example.com", "NAME=value"),
        ("A='secret's'", "quotes"),
        ("=secret", "NAME=value"),
        ('$env:A="secret"', "NAME=value"),
        (". ./secret.env", "shell"),
        ("A=$(cat secret)", "shell"),
        ("A=${secret:?}", "shell"),
        ("A=${secret}", "not set"),
        ("A=“secret”", "curly"),
        (r'A="C:\secret\templates"', "single quotes"),
        ("A=${LONG}${LONG}", "expands"),
    ],
)
def test_error_gives_the_line_and_cause_but_not_the_value(file: Path, text: str, cause: str) -> None:
    file.write_text(f"B=1\n\n{text}\n")
    with pytest.raises(ConfigurationError, match=f"line 3: .*{cause}") as caught:
        read_env_file(file, {"LONG": "x" * 60_000})
    assert "secret" not in str(caught.value)


def test_unreadable_files(file: Path) -> None:
    with pytest.raises(UsageError, match="missing"):
        apply_env_files(["status", "--env-file"])
    with pytest.raises(ConfigurationError, match="No such file"):
        read_env_file(file, {})
    file.write_text("A=Ayşe", "cp1254")
    with pytest.raises(ConfigurationError, match="not UTF-8"):
        read_env_file(file, {})


def test_mistyped_home_folder_is_a_missing_file() -> None:
    with pytest.raises(ConfigurationError, match="No such file"):
        apply_env_files(["--env-file", "~.env"])


@pytest.mark.slow
def test_value_that_the_locale_cannot_encode_is_named(file: Path) -> None:
    file.write_text("SENDER=Ayşe", "utf-8")
    result = CommandRunner()("--env-file", str(file), "--version", LC_ALL="C", PYTHONUTF8="0")
    assert result.code == 2
    assert "SENDER" in result.err


def test_last_file_wins_and_arguments_after_the_separator_are_kept(
    file: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    name, second = "OUTBOX_MAIL_SUBJECT_PREFIX", file.with_name("local.env")
    monkeypatch.setenv(name, "environment")
    file.write_text(f"{name}=first")
    second.write_text(f"{name}=${name} second")
    command = ["--", "uvicorn", "--env-file", "other"]

    assert apply_env_files(["--env-file", str(file), "dev", f"--env-file={second}", *command]) == ["dev", *command]
    assert os.environ[name] == "first second"
    assert name in capsys.readouterr().err
