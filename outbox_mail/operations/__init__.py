"""Operator actions and queries. Each runs on a database connection; the CLI and console only display the result."""
