"""The email channel: enqueueing, templates, attachments, MIME composition, providers and delivery."""
