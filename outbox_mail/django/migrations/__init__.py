"""One Django migration per Alembic revision, with the same number."""
