"""PostgreSQL connections, timeouts and advisory locks."""
