"""Queue counts and per-minute delivery statistics."""
