"""Work out which template parameter a Jinja2 expression refers to, without rendering the template."""

from collections.abc import Iterator
from typing import Final

from jinja2 import Environment, nodes

ITEM: Final = "[]"
"""The path segment that denotes any item of a list."""
_PREFIX_PRESERVING_FILTERS: Final = frozenset(
    {"d", "default", "e", "escape", "forceescape", "lower", "safe", "string", "trim"}
)
"""Filters that preserve the start of their input."""


class TemplateVariableResolver:
    """Collects the variables that a template's files define, in order to tell them apart from parameters.

    All files are considered together, because a layout also sees the variables that the template sets.
    """

    def __init__(self) -> None:
        self._defined: set[str] = set()
        self._loops: dict[str, tuple[str, ...]] = {}
        self.shared_variables: set[str] = set()
        """Variables set outside blocks, which are visible to the file's layout and includes."""

    def collect_definitions(self, tree: nodes.Template) -> None:
        """Record the variables, macros and imports that one parsed template file defines."""
        self._defined.update(
            find_defined_names(tree), (name.name for name in tree.find_all(nodes.Name) if name.ctx != "load")
        )
        for node in tree.body:
            if isinstance(node, (nodes.Assign, nodes.AssignBlock)):
                self.shared_variables.update(find_defined_names(nodes.Template([node])))
        for loop in tree.find_all(nodes.For):
            path = extract_attribute_path(loop.iter)
            if path and isinstance(loop.target, nodes.Name):
                self._loops[loop.target.name] = (*path, ITEM)

    def collect_message_variables(self, call: nodes.Call) -> None:
        """Record the variables of a translated message, such as ``url`` in ``{% trans url=order.link %}``."""
        for keyword in call.kwargs:
            path = extract_attribute_path(keyword.value)
            if not path:
                self._defined.add(keyword.key)
            elif path != (keyword.key,):
                self._loops.setdefault(keyword.key, path)

    def find_leading_parameter(self, environment: Environment, expression: str) -> tuple[str, ...]:
        """Return the path of the parameter whose value appears at the start of the expression's output.

        For ``line.url`` inside ``for line in lines``, the path is ``("lines", ITEM, "url")``. Returns an empty tuple
        if the output starts with a constant or a computed value.
        """
        path = extract_attribute_path(_find_leading_node(environment, expression))
        loops = dict(self._loops)
        while path and (items := loops.pop(path[0], None)):
            path = (*items, *path[1:])
        return path if path and path[0] not in self._defined else ()


def _find_leading_node(environment: Environment, expression: str) -> nodes.Node:
    tree = environment.parse(f"{environment.variable_start_string}{expression}{environment.variable_end_string}")
    node: nodes.Node = next(tree.find_all(nodes.Output)).nodes[0]
    while True:
        if isinstance(node, nodes.Filter) and node.name in _PREFIX_PRESERVING_FILTERS and node.node is not None:
            node = node.node
        elif isinstance(node, nodes.Concat):
            node = node.nodes[0]
        elif isinstance(node, (nodes.Add, nodes.Or)):
            node = node.left
        elif isinstance(node, nodes.CondExpr):
            node = node.expr1
        else:
            return node


def find_defined_names(tree: nodes.Template) -> Iterator[str]:
    """Yield the names of the imports, macros and variables that a template file defines.

    Inside blocks, Jinja2 reports these names as undeclared, so they would be mistaken for parameters.
    """
    for node in tree.find_all((nodes.Import, nodes.FromImport, nodes.Macro, nodes.Assign, nodes.AssignBlock)):
        if isinstance(node, nodes.Import):
            yield node.target
        elif isinstance(node, nodes.FromImport):
            yield from (name if isinstance(name, str) else name[1] for name in node.names)
        elif isinstance(node, nodes.Macro):
            yield node.name
        elif isinstance(node, (nodes.Assign, nodes.AssignBlock)):
            yield from (name.name for name in node.target.find_all(nodes.Name))
            if isinstance(node.target, nodes.Name):
                yield node.target.name


def extract_attribute_path(node: nodes.Node) -> tuple[str, ...]:
    """Convert an expression such as ``order.customer["name"]`` to ``("order", "customer", "name")``.

    Returns an empty tuple if the expression does not start with a variable, or if a subscript is not a string
    literal.
    """
    names: list[str] = []
    while isinstance(node, (nodes.Getattr, nodes.Getitem)):
        if isinstance(node, nodes.Getattr):
            names.append(node.attr)
        elif isinstance(node.arg, nodes.Const) and isinstance(node.arg.value, str):
            names.append(node.arg.value)
        else:
            return ()
        node = node.node
    return (node.name, *reversed(names)) if isinstance(node, nodes.Name) else ()
