"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.operations import make_message

__all__ = ["make_message"]
