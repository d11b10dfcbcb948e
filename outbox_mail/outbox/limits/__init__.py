"""Limits the rate, concurrency and memory of sends. The entry point is ``rate_limiter.py``."""
