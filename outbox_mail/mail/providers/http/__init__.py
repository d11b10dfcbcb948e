"""Shared code for HTTP providers. The base class is in ``provider.py`` and the client in ``net/http/client.py``."""
