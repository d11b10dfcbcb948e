"""The command that runs the mail viewer of ``outbox_mail.dev.inbox`` on its own."""
