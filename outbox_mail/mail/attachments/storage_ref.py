"""Parse and validate attachment locations such as ``file:///folder/name`` and ``s3://bucket/folder/name``."""

import re
from dataclasses import dataclass
from typing import Final, Self

MAX_LENGTH: Final = 1024

_SCHEME: Final = re.compile(r"[a-z][a-z0-9]{0,19}")
# Control and bidirectional characters, fsspec glob characters, and URL query, fragment and escape markers. Without
# these, every store interprets a path the same way.
_FORBIDDEN: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff*?\[\]{}#%\\]")


@dataclass(frozen=True, slots=True)
class StorageRef:
    """A parsed storage URL, consisting of a scheme and path segments.

    Empty, ``.`` and ``..`` segments are rejected to prevent path traversal.
    """

    scheme: str
    parts: tuple[str, ...]

    @classmethod
    def parse(cls, text: object) -> Self:
        """Parse a storage URL such as ``s3://bucket/name``, or raise ``ValueError`` if it is invalid."""
        if not isinstance(text, str):
            raise ValueError(f"expected a string, got {type(text).__name__}")  # noqa: TRY004 - callers catch one type
        if len(text) > MAX_LENGTH:
            raise ValueError(f"the storage URL is too long ({len(text)} characters); the limit is {MAX_LENGTH}")
        if match := _FORBIDDEN.search(text):
            raise ValueError(
                f"the storage URL has the character U+{ord(match[0]):04X}, which is not allowed because some "
                "stores treat it specially"
            )
        scheme, found, rest = text.partition("://")
        if not found or not _SCHEME.fullmatch(scheme):
            raise ValueError("the storage URL does not start with a scheme such as file:// or s3://")
        if "::" in text or "://" in rest:
            raise ValueError(
                "the storage URL chains several stores with '::' or a second '://', which is not supported"
            )
        if scheme == "file":
            if not rest.startswith("/"):
                raise ValueError(
                    "the file path must be absolute. Write it with three slashes, as in file:///folder/name"
                )
            rest = rest[1:]
        parts = tuple(rest.split("/"))
        if any(part in {"", ".", ".."} for part in parts):
            raise ValueError("a path segment is empty or is '.' or '..'")
        if "@" in parts[0] and scheme != "file":
            raise ValueError("the storage URL must not contain a user name or a password before '@'")
        return cls(scheme, parts)

    @classmethod
    def parse_folder(cls, text: object) -> Self:
        """Parse the URL of a store, which may end with a slash. Raises ``ValueError`` if it is invalid."""
        return cls.parse(text.rstrip("/") if isinstance(text, str) else text)

    def __str__(self) -> str:
        return f"{self.scheme}://{'/' if self.scheme == 'file' else ''}{'/'.join(self.parts)}"

    def relative_to(self, folder: StorageRef) -> tuple[str, ...] | None:
        """Return the path segments relative to ``folder``, or None if this reference is not inside it."""
        depth = len(folder.parts)
        if self.scheme != folder.scheme or len(self.parts) <= depth or self.parts[:depth] != folder.parts:
            return None
        return self.parts[depth:]

    def join_path(self, *parts: str) -> StorageRef:
        """Return a new ``StorageRef`` with the given path segments appended."""
        return StorageRef(self.scheme, self.parts + parts)
