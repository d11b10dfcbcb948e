"""Recognises values that stand in for a string, such as lazy translations, without importing their libraries."""


def is_string_like(value: object) -> bool:
    """Return whether the value is a string, or has a string's methods as the lazy strings of Django and Babel do."""
    return hasattr(value, "casefold")


def convert_to_string(value: object) -> str:
    """Return the text of a string-like value.

    A subclass of ``str`` is returned unchanged, because ``str()`` gives the name of an enum member, not its value.
    """
    if isinstance(value, str):
        return value
    return str(value)
