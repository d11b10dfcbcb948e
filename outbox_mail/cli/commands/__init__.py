"""The subcommands of ``outbox-mail``."""
