"""A Django app for the tests of a Sync."""
