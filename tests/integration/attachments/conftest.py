"""Fixtures that create attachment stores."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with one file in it, and a secret beside it."""
    inside = tmp_path / "inside"
    inside.mkdir()
    (inside / "a.txt").write_bytes(b"content")
    (tmp_path / "secret.txt").write_bytes(b"secret")
    return inside
