"""Lint templates and manage their versions in the database."""
