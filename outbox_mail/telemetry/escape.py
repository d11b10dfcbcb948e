"""Escapes untrusted text for terminals and logs."""

from outbox_mail.text import escape_control_characters

__all__ = ["escape_control_characters"]
