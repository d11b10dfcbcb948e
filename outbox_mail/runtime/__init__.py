"""Builds the service's components from settings and defines its periodic jobs."""
