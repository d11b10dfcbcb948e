"""A Jinja2 code generator that adds resource limit checks to compiled templates.

Jinja2 3.1 compiles a template to Python code. Filters, tests, calls and attribute lookups already pass through the
environment, which counts their cost against the render limits. This generator does the same for loops, literals,
``~``, slices and comparisons, which could otherwise run forever or build a huge value.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from jinja2 import nodes
from jinja2.compiler import CodeGenerator, Frame

from outbox_mail.mail.templates.jinja.gettext_functions import find_format_strings, find_gettext_calls
from outbox_mail.mail.templates.jinja.legacy_utc_labels import mark_filters_labelled_utc

CALLED: Final = "called"
"""The ``ctx`` that distinguishes the ``Getattr`` in ``x.items()`` from the one in ``x.items``."""

_LOOP_STEP: Final = "slow()"
_VALUE: Final = "value"
_KIND: Final = "kind"
"""Temporaries in the generated code. They cannot collide with template variables, which are prefixed."""


class ResourceLimitedCodeGenerator(CodeGenerator):
    """A Jinja2 code generator that inserts resource limit checks into compiled templates."""

    def visit_Template(self, node: nodes.Template, frame: Frame | None = None) -> None:  # noqa: N802 - named by Jinja2
        """Compile a template file, first recording its gettext calls for ``visit_Name``."""
        mark_filters_labelled_utc(self.environment, node)
        calls = list(find_gettext_calls(self.environment, node))
        formatted = set(map(id, find_format_strings(node))) if calls else set()
        self._gettext_names = {id(call.node): (is_literal, id(call) in formatted) for call, is_literal in calls}
        super().visit_Template(node, frame)

    def visit_Name(self, node: nodes.Name, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a variable reference.

        If the variable is a gettext function that is being called, pass it two flags: whether the message is safe HTML,
        and whether the template fills in the placeholders itself.
        """
        if id(node) not in self._gettext_names:
            super().visit_Name(node, frame)
            return
        is_literal, is_formatted_later = self._gettext_names[id(node)]
        escapes = "context.eval_ctx.autoescape" if frame.eval_ctx.volatile else frame.eval_ctx.autoescape
        self.write("environment.bind_gettext(")
        super().visit_Name(node, frame)
        self.write(f", {is_literal and escapes}, {is_formatted_later})")

    def blockvisit(self, nodes: Iterable[nodes.Node], frame: Frame) -> None:
        """Compile a list of statements, and insert a check of the render limits before them."""
        body = list(nodes)
        self.writeline(f"environment.tick({1 + sum(_count_fragments(node) for node in body)})")
        super().blockvisit(body, frame)

    def visit_For(self, node: nodes.For, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a ``for`` loop so that each evaluation of its ``if`` filter counts against the render limits."""
        if node.test is not None:
            node.test = nodes.And(nodes.EnvironmentAttribute(_LOOP_STEP), node.test, lineno=node.test.lineno)
        if frame.buffer is not None:
            super().visit_For(node, frame)
            return
        # Buffer the loop's output in a list, as macros do. That is twice as fast as yielding each fragment.
        self.buffer(frame)
        super().visit_For(node, frame)
        self.writeline(f"yield concat({frame.buffer})")
        frame.buffer = None

    def visit_Compare(self, node: nodes.Compare, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a comparison so that it counts against the render limits, since large values are slow to compare."""
        if len(node.ops) > 8:
            self.fail("too many comparisons in one expression. Split it into shorter expressions", node.lineno)
        self.write("(environment.slow() and ")
        super().visit_Compare(node, frame)
        self.write(")")

    def visit_Concat(self, node: nodes.Concat, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile the ``~`` concatenation operator so that the size of its result is checked."""
        # Decide escaping lexically, as for output: a macro's caller may have a different autoescape setting.
        escapes = "context.eval_ctx.autoescape" if frame.eval_ctx.volatile else frame.eval_ctx.autoescape
        self.write(f"environment.concatenate({escapes}, (")
        for part in node.nodes:
            self.visit(part, frame)
            self.write(", ")
        self.write("))")

    def visit_Getitem(self, node: nodes.Getitem, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a subscript expression. For a slice, add a check of the size of the copied data."""
        sliced = isinstance(node.arg, nodes.Slice)
        if sliced:
            self.write("environment.measure(")
        super().visit_Getitem(node, frame)
        if sliced:
            self.write(")")

    def visit_List(self, node: nodes.List, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a list literal with a size check, because a list can repeat the same large value many times."""
        self._visit_literal(node.items, super().visit_List, node, frame)

    def visit_Tuple(self, node: nodes.Tuple, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a tuple literal with a size check, unless the tuple is the target of an assignment."""
        if node.ctx == "load":
            self._visit_literal(node.items, super().visit_Tuple, node, frame)
        else:
            super().visit_Tuple(node, frame)

    def visit_Dict(self, node: nodes.Dict, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a dict literal with a check that its size is within the render limits."""
        self._visit_literal(
            [part for pair in node.items for part in (pair.key, pair.value)], super().visit_Dict, node, frame
        )

    def visit_Call(self, node: nodes.Call, frame: Frame, forward_caller: bool = False) -> None:  # noqa: N802 - named by Jinja2
        """Compile a call so that ``order.items()`` calls the method even if ``order`` has a key named ``items``."""
        if isinstance(node.node, nodes.Getattr):
            node.node.ctx = CALLED
        super().visit_Call(node, frame, forward_caller=forward_caller)

    def visit_Getattr(self, node: nodes.Getattr, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile ``x.name()`` as a method lookup, and ``x.name`` as a lookup that prefers a dict key.

        The dict lookup is inlined, because nearly all attributes are keys of JSON objects.
        """
        if node.ctx == CALLED:
            self.write("environment.getmethod(")
            self.visit(node.node, frame)
            self.write(f", {node.attr!r})")
            return
        key = repr(node.attr)
        self.write(f"({_VALUE}[{key}] if type({_VALUE} := ")
        self.visit(node.node, frame)
        self.write(f") is dict and {key} in {_VALUE} else environment.getattr({_VALUE}, {key}))")

    def _visit_literal(self, parts: Iterable[nodes.Expr], visit: Any, node: nodes.Expr, frame: Frame) -> None:
        if all(isinstance(part, nodes.Const) for part in parts):
            visit(node, frame)
            return
        self.write("environment.measure(")
        visit(node, frame)
        self.write(")")

    def _output_child_pre(self, node: nodes.Expr, frame: Frame, finalize: Any) -> None:
        # Inline the output of integers and of strings that need no escaping. They are charged when fragments are
        # joined.
        if frame.eval_ctx.volatile:
            super()._output_child_pre(node, frame, finalize)
        else:
            self.write(f"({_VALUE} if ({_KIND} := type({_VALUE} := ")

    def _output_child_post(self, node: nodes.Expr, frame: Frame, finalize: Any) -> None:
        if frame.eval_ctx.volatile:
            super()._output_child_post(node, frame, finalize)
            return
        number = f"else str({_VALUE}) if {_KIND} is int"
        if frame.eval_ctx.autoescape:
            self.write(f")) is str and environment.escaped({_VALUE}) is {_VALUE} {number}")
            self.write(f" else environment.as_html({_VALUE}))")
        else:
            self.write(f")) is str {number} else str(environment.meter_output({_VALUE})))")

    def _output_child_to_const(self, node: nodes.Expr, frame: Frame, finalize: Any) -> str:
        # Disable constant folding, because compile-time evaluation is not metered.
        if not isinstance(node, nodes.TemplateData):
            raise nodes.Impossible
        return super()._output_child_to_const(node, frame, finalize)


def _count_fragments(node: nodes.Node) -> int:
    return len(node.nodes) if isinstance(node, nodes.Output) else 1
