"""Static analysis of templates: find the parameters and files they reference, without rendering."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from jinja2 import Environment, TemplateNotFound, nodes
from jinja2.meta import find_undeclared_variables

from outbox_mail.mail.templates.inspection.expressions import (
    TemplateVariableResolver,
    extract_attribute_path,
    find_defined_names,
)
from outbox_mail.mail.templates.inspection.unsafe_html import DynamicLink, UnsafeAttribute, find_unsafe_attributes
from outbox_mail.mail.templates.jinja.allowlist import TemplateHookFunction, is_hook_filter
from outbox_mail.mail.templates.jinja.gettext_functions import GettextFunction, find_gettext_calls
from outbox_mail.mail.templates.names import is_html_filename
from outbox_mail.mail.templates.storage.lookup import DisallowedFileError, LocaleLoader

_MAX_FILES: Final = 500
_PATTERN_FILTERS: Final = frozenset({"date", "time", "datetime", "decimal", "percent", "money"})
_REFERENCES: Final = (nodes.Extends, nodes.Include, nodes.Import, nodes.FromImport)


@dataclass(frozen=True, slots=True)
class ParameterUse:
    """The file and line where a template first uses a parameter or a nested field such as ``customer.name``."""

    path: tuple[str, ...]
    file: str
    line: int


@dataclass(frozen=True, slots=True)
class FilterUse:
    """A call of a built-in filter."""

    name: str
    positional_count: int
    keywords: frozenset[str]
    file: str
    line: int
    pattern: str | None = None
    """The date or number pattern, if the filter takes one and it is a literal."""
    has_literal_locale: bool = False
    """Whether the call names a locale, as in ``locale="de"``. A variable may be empty, which means the default."""


@dataclass(frozen=True, slots=True)
class MissingFile:
    """A file that a template extends, includes or imports, but that cannot be found."""

    name: str
    file: str
    line: int
    has_disallowed_type: bool = False
    """Whether the file's extension is not allowed in templates, regardless of whether the file exists."""


@dataclass(frozen=True, slots=True)
class TemplateAnalysis:
    """The result of analyzing one template in one locale."""

    files: Mapping[str, str]
    """The source of every file that the template may use, by name."""
    used: tuple[ParameterUse, ...]
    absent: tuple[MissingFile, ...]
    unsafe: tuple[UnsafeAttribute, ...]
    links: tuple[ParameterUse, ...]
    """Parameters that start a link's URL and therefore control its scheme."""
    shared_variables: frozenset[str]
    """Variables that one template file sets for use in other files. A parameter may have the same name."""
    global_names: frozenset[str] = frozenset()
    """Names that have a value unless a parameter overrides them, such as ``locale``."""
    translated_files: frozenset[str] = frozenset()
    """The files that look up messages in gettext catalogues."""
    uses_hook: bool = False
    """Whether the template uses any of the application's filters, tests or globals."""
    filters: tuple[FilterUse, ...] = ()
    is_complete: bool = True
    """Whether ``files`` has every file. Only rendering finds one that is optional or has a computed name."""

    @property
    def uses_parameters(self) -> bool:
        """Whether the template reads a parameter. If so, it may raise any error when it is rendered without one."""
        return any(use.path[0] not in self.global_names for use in self.used)


def analyze_template(environment: Environment, loader: LocaleLoader) -> TemplateAnalysis:
    """Analyze a template without rendering it, and return its parameters, missing files and unsafe HTML.

    Included files are analyzed too. The template's own files must already have been loaded with ``loader``.
    """
    absent: list[MissingFile] = []
    includes: dict[str, set[str]] = {}
    used: dict[tuple[str, ...], ParameterUse] = {}
    done: set[str] = set()
    names = TemplateVariableResolver()
    translated: set[str] = set()
    filters: list[FilterUse] = []
    uses_hook = False
    is_complete = True
    # Jinja2 does not report uses of globals, but a parameter may override those that were added for this template.
    parser = environment.overlay()
    parser.globals = (environment.linked_to or environment).globals
    added: dict[str, object] = {
        name: value for name, value in environment.globals.items() if name not in parser.globals
    }
    while pending := [name for name in loader.sources if name not in done][:_MAX_FILES]:
        for file in pending:
            done.add(file)
            tree = parser.parse(loader.sources[file])
            filters += _find_filter_uses(environment, tree, file)
            if _uses_hook_filter_or_test(environment, tree):
                uses_hook = True
            for call, _ in find_gettext_calls(environment, tree):
                translated.add(file)
                names.collect_message_variables(call)
            for found in _find_parameter_uses(tree, file):
                used.setdefault(found.path, found)
            names.collect_definitions(tree)
            references = list(_find_referenced_files(tree))
            is_complete &= len(references) == len(list(tree.find_all(_REFERENCES)))
            for name, line in references:
                try:
                    includes.setdefault(file, set()).add(str(loader.load(environment, name).filename))
                except (TemplateNotFound, DisallowedFileError) as error:
                    is_disallowed = isinstance(error, DisallowedFileError)
                    absent.append(MissingFile(name, file, line, has_disallowed_type=is_disallowed))
        if len(done) > _MAX_FILES:
            break
    html_sources = {file: loader.sources[file] for file in _find_html_files(done, includes)}
    unsafe, links = _inspect_html(environment, html_sources, names)
    return TemplateAnalysis(
        files=dict(loader.sources),
        used=tuple(used.values()),
        absent=tuple(absent),
        unsafe=tuple(unsafe),
        links=tuple(links),
        shared_variables=frozenset(names.shared_variables),
        global_names=frozenset(added),
        translated_files=frozenset(translated),
        uses_hook=uses_hook or _uses_hook_global(added, used),
        filters=tuple(filters),
        is_complete=is_complete,
    )


def _find_filter_uses(environment: Environment, tree: nodes.Template, file: str) -> Iterator[FilterUse]:
    for node in map(_unwrap_map, tree.find_all(nodes.Filter)):
        if not is_hook_filter(environment, node.name):
            keywords = frozenset(str(keyword.key) for keyword in node.kwargs)
            pattern = _find_literal_pattern(node)
            yield FilterUse(node.name, len(node.args), keywords, file, node.lineno, pattern, _has_literal_locale(node))


def _unwrap_map(node: nodes.Filter) -> nodes.Filter:
    """Return the filter that ``map("date", "long")`` applies to each item, or any other filter unchanged."""
    match node:
        case nodes.Filter(name="map", args=[nodes.Const(value=str(name)), *arguments]):
            return nodes.Filter(node.node, name, arguments, node.kwargs, None, None, lineno=node.lineno)
    return node


def _has_literal_locale(node: nodes.Filter) -> bool:
    values = (keyword.value for keyword in node.kwargs if str(keyword.key) == "locale")
    return any(isinstance(value, nodes.Const) and value.value for value in values)


def _find_literal_pattern(node: nodes.Filter) -> str | None:
    if node.name not in _PATTERN_FILTERS:
        return None
    # The first argument of money is the currency.
    arguments = [] if node.name == "money" else node.args[:1]
    arguments += [keyword.value for keyword in node.kwargs if str(keyword.key) in {"format", "digits"}]
    return next(
        (each.value for each in arguments if isinstance(each, nodes.Const) and isinstance(each.value, str)), None
    )


def _uses_hook_filter_or_test(environment: Environment, tree: nodes.Template) -> bool:
    functions: list[object] = [environment.filters.get(node.name) for node in tree.find_all(nodes.Filter)]
    functions += [environment.tests.get(node.name) for node in tree.find_all(nodes.Test)]
    return any(isinstance(function, TemplateHookFunction) for function in functions)


def _uses_hook_global(added: Mapping[str, object], used: Collection[tuple[str, ...]]) -> bool:
    return any((name,) in used and not isinstance(added[name], GettextFunction) for name in added.keys() - {"locale"})


def _inspect_html(
    environment: Environment, sources: Mapping[str, str], names: TemplateVariableResolver
) -> tuple[list[UnsafeAttribute], list[ParameterUse]]:
    """Return the unsafe attributes in the given files, and the parameters that start a link's URL."""
    unsafe, links = [], []
    for file, source in sources.items():
        for finding in find_unsafe_attributes(environment, file, source):
            if isinstance(finding, UnsafeAttribute):
                unsafe.append(finding)
            elif isinstance(finding, DynamicLink):
                path = names.find_leading_parameter(environment, finding.expression)
                if path:
                    links.append(ParameterUse(path, file, finding.line))
    return unsafe, links


def _find_html_files(files: Collection[str], includes: Mapping[str, Collection[str]]) -> list[str]:
    """Return the sorted names of the HTML files and of all files that they include, directly or indirectly."""
    found = {file for file in files if is_html_filename(file)}
    while more := {name for file in found for name in includes.get(file, ())} - found:
        found |= more
    return sorted(found)


def _find_referenced_files(tree: nodes.Template) -> Iterator[tuple[str, int]]:
    for node in tree.find_all(_REFERENCES):
        target = getattr(node, "template", None)
        # Skip optional files: lists of alternatives, and includes marked "ignore missing".
        if isinstance(target, nodes.Const) and isinstance(target.value, str) and not getattr(node, "ignore_missing", 0):
            yield target.value, node.lineno


def _find_parameter_uses(tree: nodes.Template, file: str) -> Iterator[ParameterUse]:
    free = find_undeclared_variables(tree) - set(find_defined_names(tree))
    for node in tree.find_all(nodes.Name):
        if node.ctx == "load" and node.name in free:
            yield ParameterUse((node.name,), file, node.lineno)
    for attribute in tree.find_all((nodes.Getattr, nodes.Getitem)):
        path = extract_attribute_path(attribute)
        if path and path[0] in free:
            yield ParameterUse(path, file, attribute.lineno)
