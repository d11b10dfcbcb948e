"""The relay process, which polls the outbox tables for due messages and publishes their ids to the broker.

The main loop is in ``loop.py``.
"""
