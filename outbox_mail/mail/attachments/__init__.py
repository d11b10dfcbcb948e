"""Attachments. Rows hold references to files, whose content lives in the configured stores."""
