"""Tests of untrusted input. Each test must declare its CPU and memory bounds."""

import pytest

from tests.support.fixtures.templates import folder, write

__all__ = ["folder", "write"]


@pytest.fixture(autouse=True)
def _bounded(request: pytest.FixtureRequest) -> None:
    assert request.node.get_closest_marker("bounds"), "it has no bounds"
