"""Read the text of an encoded header."""

from email import policy


def decode_header_text(value: str) -> str:
    """Unfold a header value and decode its RFC 2047 encoded words."""
    value = value.replace("\n", "")
    return str(policy.default.header_factory("Comments", value)) if "=?" in value else value
