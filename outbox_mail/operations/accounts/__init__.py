"""Report on accounts, and try their waiting messages again."""
