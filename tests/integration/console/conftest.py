"""The shared fixtures that the tests in this folder use."""

from tests.support.fixtures.console import _extend_page_budgets, browse

__all__ = ["_extend_page_budgets", "browse"]
