"""Inserts outbox rows using the producer's own connection and transaction."""
