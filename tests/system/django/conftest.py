"""An SMTP server that receives email from Django's backend and from the outbox."""

from tests.integration.django.conftest import backends

__all__ = ["backends"]
