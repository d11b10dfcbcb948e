"""The HTTP client shared by email providers and event destinations."""
