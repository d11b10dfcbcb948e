"""Fixtures for the Docker Compose tests."""

from pathlib import Path

import pytest

from tests.support.compose_project import ComposeProject


@pytest.fixture
def project(tmp_path: Path) -> ComposeProject:
    return ComposeProject(tmp_path / "my checkout")
