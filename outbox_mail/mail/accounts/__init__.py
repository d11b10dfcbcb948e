"""The email providers that belong to one account of the application."""
