"""Turn the output of ``subject.txt`` into a subject line, whatever the parameters contain."""

import re
from typing import Final

from jinja2 import Environment, nodes

from outbox_mail.constants import MAX_SUBJECT_CHARS

NO_SUBJECT: Final = "(no subject)"
"""The subject of an email whose parameters leave it blank. Several providers reject an empty subject."""

# Spaces, control characters and Unicode line breaks. No-break spaces are preserved.
_ONE_LINE: Final = re.compile(r"[\x00-\x20\x7f-\x9f\u2028\u2029]+")


def clean_subject(rendered: str) -> str:
    """Return the text as one line of limited length."""
    subject = _ONE_LINE.sub(" ", rendered).strip()
    if len(subject) > MAX_SUBJECT_CHARS:
        return subject[: MAX_SUBJECT_CHARS - 1] + "…"
    return subject


def reads_variables(environment: Environment, source: str) -> bool:
    """Return whether the template source reads a variable, so that its output may depend on the parameters."""
    return any(name.ctx == "load" for name in environment.parse(source).find_all(nodes.Name))
