"""The fixtures of ``tests/integration/console``."""

from tests.integration.console.conftest import _extend_page_budgets, browse

__all__ = ["_extend_page_budgets", "browse"]
