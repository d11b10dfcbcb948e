"""The tenants and their domains."""
