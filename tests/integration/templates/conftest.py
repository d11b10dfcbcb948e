"""Fixtures that create template folders and control the clock of the template caches."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace

import pytest

from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage import database_source, file_cache

Write = Callable[[Mapping[str, str]], Templates]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """An empty template folder."""
    made = tmp_path / "templates"
    made.mkdir()
    return made


@pytest.fixture
def write(folder: Path) -> Write:
    """A function that writes files into the folder and returns its ``Templates``."""

    def written(files: Mapping[str, str]) -> Templates:
        for name, text in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
        return Templates([folder])

    return written


@pytest.fixture
def advance_clock(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Stop the monotonic clock of the template caches, and return a function that advances it by some seconds."""
    now = time.monotonic()

    def advance(seconds: float) -> None:
        nonlocal now
        now += seconds

    for module in (database_source, file_cache):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now, time=time.time))
    return advance
