"""Claims, sends and records messages for any channel. Start with ``delivery.py``."""
