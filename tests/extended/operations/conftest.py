"""The fixtures of ``tests/integration/operations``."""

from tests.integration.operations.conftest import make_message

__all__ = ["make_message"]
