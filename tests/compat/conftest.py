"""Fixtures that check out earlier releases from the Git history."""

import fcntl
import io
import os
import subprocess
import tarfile
from pathlib import Path
from typing import Final

import pytest

from tests.support.releases import PREVIOUS_VERSION, RELEASES, list_release_cases

RELEASE: Final = "0a40a7e53963f7fc2d02b89769eee33b326511c6"
"""Version 0.1.0."""
FORMAT_5_RELEASE: Final = "e6c9391a964c8623cf7bee88d47a7229f01d611b"
"""Version 0.2.0."""
FORMAT_8_RELEASE: Final = "fdc931a9976fae6a0010702d24338f53b3d929bd"
"""Version 0.3.0.dev0."""
FORMAT_10_RELEASE: Final = "619e609a26080a2641f6a9a3a19bf96d3963f601"
"""Version 0.3.0."""
FORMAT_13_RELEASE: Final = "0ba4afcdffdd1bd2c0ab7b2d61669d7a1f562f06"
"""Version 0.4.0."""
FORMAT_15_RELEASE: Final = "cd5ea5c6a51d34b36f302b8d573b915e9bb19a81"
"""Version 0.5.0."""
FORMAT_17_RELEASE: Final = "fd3a97e933834888a16f20fb6436d1dcd383760a"
"""Version 0.6.0."""
FORMAT_19_RELEASE: Final = "a9bf992e84bace61b0d842292c35a5d0b52544ab"
"""Version 0.7.0."""
FORMAT_20_RELEASE: Final = "9031fa9308c51ba9e78cad7cdfee2c5261fbeb01"
"""Version 0.8.0."""


@pytest.fixture(scope="session")
def released(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a checkout of 0.1.0. Put it on PYTHONPATH to run that version."""
    return _check_out(root, RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_5_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 5, which has events but no routes table."""
    return _check_out(root, FORMAT_5_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_8_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 8, which has routes, remote ids and feedback."""
    return _check_out(root, FORMAT_8_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_10_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 10, which does not record the types of parameters."""
    return _check_out(root, FORMAT_10_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_13_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 13, in which events can wait for related entities."""
    return _check_out(root, FORMAT_13_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_15_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 15, in which applications cancel emails and replace events."""
    return _check_out(root, FORMAT_15_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_17_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 17, which stores attachments in the database."""
    return _check_out(root, FORMAT_17_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_19_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 19, in which messages can belong to accounts."""
    return _check_out(root, FORMAT_19_RELEASE, tmp_path_factory)


@pytest.fixture(scope="session")
def format_20_release(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout of the release with database format 20, whose manual has a sync recipe to copy."""
    return _check_out(root, FORMAT_20_RELEASE, tmp_path_factory)


@pytest.fixture
def previous_release(request: pytest.FixtureRequest) -> Path:
    """A checkout of the most recent release."""
    return request.getfixturevalue(RELEASES[PREVIOUS_VERSION])


@pytest.fixture(params=list(RELEASES))
def each_data_release(request: pytest.FixtureRequest) -> Path:
    """A checkout of each release in turn, for tests of its data. CI runs all of them."""
    return request.getfixturevalue(RELEASES[request.param])


@pytest.fixture(params=list_release_cases())
def each_release(request: pytest.FixtureRequest) -> Path:
    """A checkout of each release in turn, for tests of its programs. CI runs only the previous release."""
    return request.getfixturevalue(request.param)


@pytest.fixture(params=list_release_cases(since="0.2.0"))
def each_release_with_events(request: pytest.FixtureRequest) -> Path:
    """A checkout of each release since 0.2.0 in turn."""
    return request.getfixturevalue(request.param)


def _check_out(root: Path, commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the run's checkout of a commit. The test processes share it, so that its modules are compiled once."""
    shared = tmp_path_factory.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        shared = shared.parent
    folder = shared / f"release-{commit[:8]}"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            _extract(root, commit, folder)
    return folder


def _extract(root: Path, commit: str, folder: Path) -> None:
    try:
        archive = subprocess.run(["git", "-C", root, "archive", commit], capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(f"{commit[:7]} is not in this checkout's history: a shallow clone, or no clone")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(folder, filter="data")
