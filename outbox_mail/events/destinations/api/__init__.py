"""The API destination, which delivers an event by calling the user's function with an HTTP client.

Start with ``destination.py``. The function receives the event in ``event.py`` and the client in ``session.py``, which
sends its requests through ``transport.py``. ``errors.py`` classifies the exceptions that the function raises.

This file imports nothing, because producers import ``event.py`` and may not have httpx2 installed.
"""
