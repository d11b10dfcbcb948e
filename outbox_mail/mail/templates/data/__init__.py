"""The values that templates receive: their declared types, and how they behave after being stored as JSON."""
