"""The fake SMTP server. Start with ``server.py``. Its public names are in ``outbox_mail.testing.sink``."""
