"""The defaults and requirements of ``python -m outbox_mail.testing.dev``."""

import sys
from importlib import import_module
from pathlib import Path

import pytest

from outbox_mail.testing.dev import build_delivery_defaults


def test_missing_template_folder_is_reported_without_django(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert "OUTBOX_MAIL_TEMPLATES" in build_delivery_defaults()

    monkeypatch.setitem(sys.modules, "django", None)

    assert "OUTBOX_MAIL_TEMPLATES" not in build_delivery_defaults()


@pytest.mark.parametrize("program", ["dev", "inbox.__main__"])
def test_missing_extra_is_reported(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "jinja2", None)
    for name in ("testing.dev", "dev.stack", "testing.inbox.__main__", "dev.inbox.page"):
        monkeypatch.delitem(sys.modules, f"outbox_mail.{name}", raising=False)

    with pytest.raises(SystemExit, match=r"Install outbox-mail\[cli"):
        import_module(f"outbox_mail.testing.{program}")
