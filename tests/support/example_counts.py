"""Lets the Hypothesis profile scale a property test that sets its own number of examples."""

from hypothesis import settings


def scale_examples(full_count: int) -> int:
    """Return the current profile's number of examples for a test that has ``full_count`` in the full profile."""
    return max(1, full_count * settings.default.max_examples // settings.get_profile("full").max_examples)
