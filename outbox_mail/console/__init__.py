"""The web console, a browser interface to ``outbox_mail.operations``."""
