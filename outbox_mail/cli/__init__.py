"""The ``outbox-mail`` command-line interface to ``outbox_mail.operations``."""
