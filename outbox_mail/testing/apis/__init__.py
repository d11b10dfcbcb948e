"""Fake servers that implement the providers' documented HTTP APIs on 127.0.0.1, with fault injection."""
