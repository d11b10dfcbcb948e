"""The operations fixtures of the integration tests."""

from __future__ import annotations

from tests.integration.console.conftest import browse
from tests.integration.operations.conftest import make_message
from tests.system.pooler.conftest import pooler

__all__ = ["browse", "make_message", "pooler"]
