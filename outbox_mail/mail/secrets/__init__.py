"""Sensitive parameters, which are encrypted while a message is queued and removed once it is finished."""
