"""Database URLs for each least-privilege role."""

from tests.integration.roles.conftest import login

__all__ = ["login"]
