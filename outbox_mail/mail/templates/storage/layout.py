"""The file names that make a folder a template, and advice for folders that are laid out differently."""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from outbox_mail.mail.templates.storage.sources import AnyPath

SUBJECT: Final = "subject.txt"
TEXT: Final = "body.txt"
HTML: Final = "body.html"

# Narrower than a valid locale, which a name such as "welcome" also is.
_COMMON_LOCALE: Final = re.compile(r"[a-z]{2}(?:[-_](?:[A-Z]{2}|[A-Z][a-z]{3}))*")
_FLAT_TEMPLATE: Final = re.compile(r"([A-Za-z0-9][\w-]{0,60})\.html", re.ASCII)


def find_layout_problem(roots: Sequence[AnyPath], names: Collection[str]) -> tuple[str, str] | None:
    """Return the problem and its remedy if the sources hold no templates, given the template names found in them."""
    # The locale folders of a single template look like templates.
    if all(map(is_common_locale, names)):
        for root in roots:
            if (root / SUBJECT).is_file():
                return f"{root} is a single template, not a folder of templates", "Use its parent folder"
    if names:
        return None
    advice = f"Put each template in its own subfolder, such as WELCOME, with {SUBJECT} and {HTML} or {TEXT}"
    name = _find_flat_template(roots)
    if name:
        advice += f". For example, move {name}.html to {name}/{HTML} and add {name}/{SUBJECT}"
    else:
        advice += ". Check that the path is correct and any volume is mounted"
    return f"there are no templates in {' or '.join(map(str, roots))}", advice


def is_common_locale(name: str) -> bool:
    """Return whether a folder name looks like a locale, such as ``tr`` or ``pt-BR``."""
    return _COMMON_LOCALE.fullmatch(name) is not None


def _find_flat_template(roots: Sequence[AnyPath]) -> str | None:
    for root in roots:
        with suppress(OSError):
            for name in sorted(entry.name for entry in root.iterdir()):
                found = _FLAT_TEMPLATE.fullmatch(name)
                if found:
                    return found[1]
    return None
