"""Pause and resume delivery, and schedule maintenance windows."""
