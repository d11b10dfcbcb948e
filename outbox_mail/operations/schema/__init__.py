"""Schema revisions, version checks and database privileges."""
