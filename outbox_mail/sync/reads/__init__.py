"""Finds out what a kind's functions read, so that ``doctor`` can name what its triggers do not watch."""
