"""A Sphinx extension that registers the objects on the Python API page, so that other sites can link to them.

The page is plain Markdown, written by ``api_reference.py``. Reading its structure means that the site can be built
without the package's optional dependencies.
"""

import re
from typing import Final

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.domains.python import PythonDomain
from sphinx.util import logging

import outbox_mail

_PAGE: Final = "docs/reference/python"
_PACKAGE: Final = "outbox_mail"
_INDEX_KINDS: Final = {"Functions": "function", "Classes": "class", "Exceptions": "exception", "Constants": "data"}
_ASYNC_CALL: Final = re.compile(r"await (\w+)\(…\)")


def _register_objects(app: Sphinx, doctree: nodes.document) -> None:
    if app.env.docname != _PAGE:
        return
    domain = app.env.domains.python_domain
    page = doctree.next_node(nodes.section)
    _register_module(domain, page, _PACKAGE)
    for section in page.findall(nodes.section):
        name = _get_code_heading(section)
        if name.startswith(f"{_PACKAGE}."):
            _register_module(domain, section, name)
            _register_index(domain, section, name)
        elif name:
            _register_description(domain, section, name)
    for name in outbox_mail.__all__:
        if f"{_PACKAGE}.{name}" not in domain.objects:
            logging.getLogger(__name__).warning("%s is exported, but has no entry", name, location=_PAGE)


def _get_code_heading(section: nodes.Element) -> str:
    """Return a section's heading if it is a code span, or else an empty string."""
    title = section[0]
    return title.astext() if isinstance(title[0], nodes.literal) else ""


def _register(domain: PythonDomain, node: nodes.Element, name: str, kind: str) -> None:
    node["ids"].append(name)
    domain.note_object(name, kind, name, location=node)


def _register_module(domain: PythonDomain, section: nodes.Element, name: str) -> None:
    _register(domain, section, name, "module")
    domain.note_module(name, name, "", "", False)


def _list_items(section: nodes.Element) -> list[nodes.Element]:
    """Return the paragraph of each list item in the section, without those of its subsections."""
    return [item[0] for child in section if isinstance(child, nodes.bullet_list) for item in child]


def _register_index(domain: PythonDomain, section: nodes.Element, module: str) -> None:
    described = {_get_code_heading(child) for child in section if isinstance(child, nodes.section)}
    for item in _list_items(section):
        kind = _INDEX_KINDS[item.astext().partition(":")[0]]
        for literal in item.findall(nodes.literal):
            if literal.astext() not in described:
                _register(domain, literal, f"{module}.{literal.astext()}", kind)


def _register_description(domain: PythonDomain, section: nodes.Element, heading: str) -> None:
    """Register a function, method or class, and give each of its arguments or attributes an anchor."""
    parent_heading = _get_code_heading(section.parent)
    module = parent_heading if parent_heading.startswith(f"{_PACKAGE}.") else _PACKAGE
    name = f"{module}.{heading}"
    if isinstance(section[1], nodes.literal_block):
        kind = "method" if "." in heading else "function"
    elif heading.isupper():
        kind = "data"
    else:
        kind = "exception" if heading.endswith("Error") else "class"
    _register(domain, section, name, kind)

    for item in _list_items(section):
        label = item.next_node(nodes.strong)
        if label is None:
            continue
        anchor = f"{name}.{label.astext()}"
        if kind == "class":
            _register(domain, item, anchor, "attribute")
        else:
            item["ids"].append(anchor)
        label.replace_self(nodes.reference("", "", label.deepcopy(), refid=anchor))

    for async_name in _ASYNC_CALL.findall(section.astext()):
        _register(domain, section, f"{module}.{async_name}", "function")


def setup(app: Sphinx) -> None:
    """Register the build hook."""
    app.connect("doctree-read", _register_objects)
