"""What a template's files say, without rendering them: which parameters they use and which files they name."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from jinja2 import Environment, TemplateNotFound, nodes
from jinja2.meta import find_undeclared_variables

from outbox_mail.mail.templates.expressions import Names, own_names, path_of
from outbox_mail.mail.templates.lookup import LocaleLoader, OtherFileError
from outbox_mail.mail.templates.names import is_html
from outbox_mail.mail.templates.unsafe_html import Link, Unsafe, unsafe_attributes

_MOST_FILES: Final = 500
_REFERENCES: Final = (nodes.Extends, nodes.Include, nodes.Import, nodes.FromImport)


@dataclass(frozen=True, slots=True)
class Used:
    """A parameter, or a field of one (``customer.name``), where the template names it for the first time."""

    path: tuple[str, ...]
    file: str
    line: int


@dataclass(frozen=True, slots=True)
class Absent:
    """A file that a template extends, includes or imports, and that is not there."""

    name: str
    file: str
    line: int
    is_other: bool = False
    """It may be there, but its name's ending is none of a template."""


@dataclass(frozen=True, slots=True)
class Examined:
    """One template in one locale."""

    files: Mapping[str, str]
    """The text of each file that it may be made of, by name."""
    used: tuple[Used, ...]
    absent: tuple[Absent, ...]
    unsafe: tuple[Unsafe, ...]
    links: tuple[Used, ...]
    """Parameters that the address of a link begins with, so that they choose its scheme."""
    passed_on: frozenset[str]
    """Names that one of the files sets for the others. There may be a parameter that is called so, too."""


def examine(environment: Environment, loader: LocaleLoader) -> Examined:
    """Follow every file that is named by a fixed text, whatever condition it stands under.

    ``loader`` has loaded the template's own files. Raises what the compiler raises for a file that is broken.
    """
    absent: list[Absent] = []
    includes: dict[str, set[str]] = {}
    used: dict[tuple[str, ...], Used] = {}
    done: set[str] = set()
    names = Names()
    while left := [name for name in loader.sources if name not in done][:_MOST_FILES]:
        for file in left:
            done.add(file)
            tree = environment.parse(loader.sources[file])
            for found in _used(tree, file):
                used.setdefault(found.path, found)
            names.read(tree)
            for name, line in _named(tree):
                try:
                    includes.setdefault(file, set()).add(str(loader.load(environment, name).filename))
                except (TemplateNotFound, OtherFileError) as error:
                    absent.append(Absent(name, file, line, is_other=isinstance(error, OtherFileError)))
        if len(done) > _MOST_FILES:
            break
    found_in = {
        file: list(unsafe_attributes(environment, file, loader.sources[file]))
        for file in _written_as_html(done, includes)
    }
    return Examined(
        dict(loader.sources),
        tuple(used.values()),
        tuple(absent),
        unsafe=tuple(one for found in found_in.values() for one in found if isinstance(one, Unsafe)),
        links=tuple(
            Used(path, file, one.line)
            for file, found in found_in.items()
            for one in found
            if isinstance(one, Link) and (path := names.parameter(environment, one.expression))
        ),
        passed_on=frozenset(names.passed_on),
    )


def _written_as_html(files: Collection[str], includes: Mapping[str, Collection[str]]) -> list[str]:
    """The HTML among them, and all that it includes."""
    found = {file for file in files if is_html(file)}
    while more := {name for file in found for name in includes.get(file, ())} - found:
        found |= more
    return sorted(found)


def _named(tree: nodes.Template) -> Iterator[tuple[str, int]]:
    for node in tree.find_all(_REFERENCES):
        named = getattr(node, "template", None)
        # A list names alternatives, and "ignore missing" says that it may be away.
        if isinstance(named, nodes.Const) and isinstance(named.value, str) and not getattr(node, "ignore_missing", 0):
            yield named.value, node.lineno


def _used(tree: nodes.Template, file: str) -> Iterator[Used]:
    free = find_undeclared_variables(tree) - set(own_names(tree))
    for node in tree.find_all(nodes.Name):
        if node.ctx == "load" and node.name in free:
            yield Used((node.name,), file, node.lineno)
    for attribute in tree.find_all((nodes.Getattr, nodes.Getitem)):
        path = path_of(attribute)
        if path and path[0] in free:
            yield Used(path, file, attribute.lineno)
