"""Decide which declarations can be copied into an element's ``style`` attribute without changing its appearance.

The style sheets stay in the email and the copies are never ``!important``, so important rules keep their effect. A copy
outranks every other rule, so it is left out if a conditional rule (``@media``, ``:hover``) could override the original.
"""

import re
from collections.abc import Iterator, Sequence
from html import escape
from typing import Final, NamedTuple

from outbox_mail.mail.templates.html.css_spelling import normalize_declaration

_VENDOR_PREFIX: Final = re.compile(r"^-(?:webkit|moz|ms|o)-")
_FAMILIES: Final = {
    word: words[0]
    for words in (
        # Inlining only one of these could leave white text on white in a client that removes style sheets.
        ("background", "color"),
        ("font", "line"),
        ("inset", "top", "right", "bottom", "left"),
        ("width", "height", "inline", "block"),
        ("grid", "gap", "row", "column", "columns"),
        ("place", "align", "justify"),
        ("text", "white"),
        ("overflow", "word"),
        ("break", "page"),
    )
    for word in words
}
"""Properties can override each other if their names start with the same word, or with words listed together here."""
_INDEPENDENT: Final = re.compile(
    r"font-(?:family|size|style|weight)|line-height|text-(?:align|decoration|transform)|(?:min-|max-)?(?:width|height)"
    r"|(?:margin|padding)-(?:top|right|bottom|left)|border(?:-radius|-collapse|-spacing)?|--.*"
)
"""Common properties that never override each other, even within a family."""


class Declaration(NamedTuple):
    """A CSS property and its value. ``text`` is escaped for use in an HTML attribute and omits ``!important``."""

    text: str
    is_important: bool
    family: str
    member: str
    """The property's name, or an empty string if it may override any property of its family."""
    key: str = ""
    """A value that is equal for different spellings of the same declaration."""

    @classmethod
    def create(cls, name: str, text: str, *, is_important: bool) -> Declaration:
        """Create a declaration from its lowercase property name and its CSS text."""
        name = _VENDOR_PREFIX.sub("", name)
        word = name.partition("-")[0]
        key = normalize_declaration(text)
        if "'" not in text and "\\" not in text:
            text = text.replace('"', "'")
        text = escape(text, quote=False).replace('"', "&quot;")
        member = name if _INDEPENDENT.fullmatch(name) else ""
        return cls(text=text, is_important=is_important, family=_FAMILIES.get(word, word), member=member, key=key)


class MatchedRule(NamedTuple):
    """A rule that matches an element. Instances sort from the lowest to the highest precedence."""

    specificity: int
    position: int
    is_conditional: bool
    declarations: tuple[Declaration, ...]


def build_style_attribute(
    rules: Sequence[MatchedRule], own_style: str, own_declarations: Sequence[Declaration] = ()
) -> str:
    """Return an element's ``style`` attribute, given the rules that match it and the attribute's original value.

    ``own_declarations`` is the parsed form of ``own_style``, and its declarations are not repeated. Overridden
    declarations are kept, because a client falls back on them if it does not support a later value.
    """
    normal: dict[str, Declaration] = {}
    important: dict[str, Declaration] = {}
    contested: dict[str, set[str]] = {}
    for rule in sorted(rules, reverse=True):
        for declaration in reversed(rule.declarations):
            if declaration.is_important:
                if not rule.is_conditional:
                    important.setdefault(declaration.key, declaration)
            elif rule.is_conditional or (contested and _is_contested(declaration, contested)):
                contested.setdefault(declaration.family, set()).add(declaration.member)
            else:
                normal.setdefault(declaration.key, declaration)
    # A declaration has no effect if an equal one follows it.
    later_keys = important.keys() | {declaration.key for declaration in own_declarations}
    before = [declaration.text for declaration in reversed(normal.values()) if declaration.key not in later_keys]
    after = [declaration.text for declaration in _find_missing(list(reversed(important.values())), own_declarations)]
    separator = ";" if after and own_style else ""
    return "".join([*before, own_style, separator, *after])


def _find_missing(important: Sequence[Declaration], own: Sequence[Declaration]) -> Iterator[Declaration]:
    """Yield the important declarations that must be appended to an element's own declarations to take effect.

    The element may already have a copy without ``!important``, which is enough unless something overrides it.
    """
    important_keys = {declaration.key for declaration in important}
    own_important_keys = {declaration.key for declaration in own if declaration.is_important}
    copy_positions: dict[str, int] = {}
    contested: dict[str, set[str]] = {}
    for position, declaration in reversed(list(enumerate(own))):
        if declaration.key not in important_keys:
            contested.setdefault(declaration.family, set()).add(declaration.member)
        elif not _is_contested(declaration, contested):
            copy_positions.setdefault(declaration.key, position)
    # The copies of a family must be in order, so that a shorthand does not override a longhand that should follow it.
    family_positions: dict[str, int] = {}
    for declaration in important:
        if declaration.key in own_important_keys:
            continue
        position = copy_positions.get(declaration.key, -1)
        if position > family_positions.get(declaration.family, -1):
            family_positions[declaration.family] = position
        else:
            family_positions[declaration.family] = len(own)
            yield declaration


def _is_contested(declaration: Declaration, contested: dict[str, set[str]]) -> bool:
    if "all" in contested or declaration.family == "all":
        return True
    members = contested.get(declaration.family)
    return members is not None and (not declaration.member or "" in members or declaration.member in members)
