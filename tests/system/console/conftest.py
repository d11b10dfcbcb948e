"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.console import browse

__all__ = ["browse"]
