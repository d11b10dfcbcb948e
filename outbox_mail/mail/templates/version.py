"""The version of a template: a hash of its files as they are, and of the programs that render them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from functools import cache
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed
from typing import Final
from uuid import UUID

from outbox_mail.mail.compose.content import Version
from outbox_mail.mail.templates.sources import content_hash

_PROGRAMS: Final = ("outbox-mail", "Jinja2", "Babel", "lxml", "css-inline")
"""Another version of one of them may write another mail."""


def version_of(template: str, default_locale: str, files: Mapping[str, bytes]) -> Version:
    """The version that these files make with the programs of this process."""
    told = json.dumps([template, default_locale, programs(), content_hash(files)])
    id_ = str(UUID(bytes=hashlib.sha256(told.encode()).digest()[:16]))
    return Version(id_, template, default_locale, programs(), files)


@cache
def programs() -> str:
    """Those that render here, with their versions."""
    return ", ".join(f"{name} {_installed(name)}" for name in _PROGRAMS)


def _installed(name: str) -> str:
    try:
        return installed(name)
    except PackageNotFoundError:  # it runs from a folder
        return "of an unknown version"
