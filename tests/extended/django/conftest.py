"""The fixtures of ``tests/integration/django``."""

from tests.integration.django.conftest import backends

__all__ = ["backends"]
