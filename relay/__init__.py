"""The relay: a process that reads due rows and hands their ids to the broker. Start with ``loop.py``."""

from outbox_mail.compat import install_aliases

install_aliases(__name__)
