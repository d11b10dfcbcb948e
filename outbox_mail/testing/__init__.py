"""Testing tools for outbox-mail and for applications that use it."""
