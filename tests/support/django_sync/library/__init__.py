"""An app with unusual keys and relations."""
