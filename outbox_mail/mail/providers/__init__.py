"""Email providers, one per module. ``registry.py`` creates a provider from its URL."""
