"""The relay process, which polls for due rows and publishes their ids to the broker. Start with ``loop.py``."""

from outbox_mail.compat import install_aliases

install_aliases(__name__)
