"""Translate text and format values for a locale. Start with ``catalogs.py`` and ``locale_filters.py``."""
