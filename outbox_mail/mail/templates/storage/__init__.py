"""Find, read, cache and snapshot template files. Start with ``sources.py`` and ``lookup.py``."""
