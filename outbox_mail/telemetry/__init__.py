"""Metrics, logs and traces, driven by the outbox's signals."""
