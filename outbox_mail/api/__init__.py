"""The HTTP API, for producers without access to the outbox database."""
