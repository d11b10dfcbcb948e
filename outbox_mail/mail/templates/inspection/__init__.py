"""Examine templates without rendering them. The entry point is ``analysis.py``."""
