"""Identify a template version by hashing its files and the versions of the rendering libraries."""

import hashlib
import json
from collections.abc import Mapping
from functools import cache
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as installed
from typing import Final
from uuid import UUID

from outbox_mail.mail.compose.content import TemplateSnapshot
from outbox_mail.mail.templates.storage.sources import compute_content_hash

_RENDERING_PACKAGES: Final = ("outbox-mail", "Jinja2", "Babel", "lxml", "css-inline", "tinycss2")
"""The packages whose versions can affect the rendered output."""


def build_snapshot(template: str, default_locale: str, files: Mapping[str, bytes]) -> TemplateSnapshot:
    """Return a snapshot of a template's files.

    The snapshot's id is a hash of the template name, the default locale, the files and the versions of the rendering
    libraries.
    """
    identity = json.dumps([template, default_locale, describe_rendering_libraries(), compute_content_hash(files)])
    id_ = str(UUID(bytes=hashlib.sha256(identity.encode()).digest()[:16]))
    return TemplateSnapshot(id_, template, default_locale, describe_rendering_libraries(), files)


@cache
def describe_rendering_libraries() -> str:
    """Return the names and versions of the installed rendering libraries."""
    return ", ".join(f"{name} {_get_installed_version(name)}" for name in _RENDERING_PACKAGES)


def _get_installed_version(name: str) -> str:
    try:
        return installed(name)
    except PackageNotFoundError:  # Running from a source checkout.
        return "of an unknown version"
