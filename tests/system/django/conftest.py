"""An SMTP server that receives email from Django's backend and from the outbox."""

from tests.support.fixtures.django import backends

__all__ = ["backends"]
