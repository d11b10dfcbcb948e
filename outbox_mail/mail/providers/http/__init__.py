"""What providers with an HTTP API share: ``provider.py`` is the base of theirs, ``net/http/client.py`` talks."""
