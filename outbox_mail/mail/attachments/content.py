"""An attachment loaded into memory for composing an email."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class LoadedAttachment:
    """An attachment whose content has been read into memory."""

    filename: str
    content_type: str
    data: bytes = field(repr=False)
    content_id: str | None = None
    """The Content-ID of an inline image, which the HTML references as ``cid:…``."""
