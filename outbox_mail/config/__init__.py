"""Readers for environment variables, secret files and TOML configuration."""
