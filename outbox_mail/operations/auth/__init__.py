"""API tokens, console users and their roles."""
