"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.console import browse
from tests.support.fixtures.operations import make_message
from tests.support.fixtures.pooler import pooler

__all__ = ["browse", "make_message", "pooler"]
