"""The overrides of Jinja2's private code: its code generator and parts of its environment.

Review this module when you upgrade Jinja2. Three others rely on undocumented names: ``allowlist.py`` on the classes of
runtime objects, ``value_filters.py`` on the functions behind the built-in filters, and ``sandbox.py`` on
``wrap_str_format()``, whose formatters ``string_limits.py`` extends.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from jinja2 import nodes
from jinja2.compiler import CodeGenerator, Frame
from jinja2.sandbox import ImmutableSandboxedEnvironment

from outbox_mail.mail.templates.jinja.gettext_functions import find_format_strings, find_gettext_calls
from outbox_mail.mail.templates.render_limits import RenderCostMeter, RenderLimitError

CALLED: Final = "called"
"""The ``ctx`` that distinguishes the ``Getattr`` in ``x.items()`` from the one in ``x.items``."""

_LOOP_STEP: Final = "slow()"
_VALUE: Final = "value"
_KIND: Final = "kind"
"""Temporaries in the generated code. They cannot collide with template variables, which are prefixed."""


class ResourceLimitedCodeGenerator(CodeGenerator):
    """A Jinja2 code generator that inserts resource limit checks into compiled templates.

    Filters, tests, calls and attribute lookups already pass through the environment, which counts their cost. This
    generator does the same for loops, literals, ``~``, slices and comparisons, which could otherwise run forever or
    build a huge value. The generated code calls methods of ``ResourceLimitedEnvironment``.
    """

    def visit_Template(self, node: nodes.Template, frame: Frame | None = None) -> None:  # noqa: N802 - named by Jinja2
        """Compile a template file, first recording its gettext calls for ``visit_Name``."""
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
        escapes = _get_autoescape_expression(frame)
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
        escapes = _get_autoescape_expression(frame)
        self.write(f"environment.concatenate({escapes}, (")
        for part in node.nodes:
            self.visit(part, frame)
            self.write(", ")
        self.write("))")

    def visit_Getitem(self, node: nodes.Getitem, frame: Frame) -> None:  # noqa: N802 - named by Jinja2
        """Compile a subscript expression. For a slice, add a check of the size of the copied data."""
        if isinstance(node.arg, nodes.Slice):
            self._visit_measured(super().visit_Getitem, node, frame)
        else:
            super().visit_Getitem(node, frame)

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
        self._visit_measured(visit, node, frame)

    def _visit_measured(self, visit: Any, node: nodes.Expr, frame: Frame) -> None:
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


def _get_autoescape_expression(frame: Frame) -> str | bool:
    return "context.eval_ctx.autoescape" if frame.eval_ctx.volatile else frame.eval_ctx.autoescape


class MeteredEnvironment(ImmutableSandboxedEnvironment):
    """The base of the sandbox, which connects Jinja2's compiler, loader and output to a ``RenderCostMeter``."""

    code_generator_class = ResourceLimitedCodeGenerator

    def __init__(self, meter: RenderCostMeter, meter_output: Callable[[Any], Any], **options: Any) -> None:
        self.meter = meter
        self.meter_output = meter_output
        self.as_html = meter.build_html_escaper(meter_output)
        self.escaped = meter.escaped
        self.tick = meter.tick
        self.slow = meter.slow
        # Constant folding is disabled, because it would bypass the meter.
        super().__init__(optimized=False, finalize=meter_output, **options)
        # Compiled templates call concat to join macro and block output. Set via __dict__ because it is typed as a
        # method.
        self.__dict__["concat"] = self.meter.join_output

    def make_globals(self, d: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return a file's globals as a dict, because Jinja2's ``ChainMap`` is slow to copy for each include."""
        return {**self.globals, **(d or {})}

    def _generate(self, source: nodes.Template, *args: Any, **kwargs: Any) -> str:
        if sum(1 for _ in source.find_all(nodes.Node)) > self.meter.limits.nodes:
            raise RenderLimitError(
                "the template is too complex. "
                f"It has more than {self.meter.limits.nodes} names, operators, calls and tags. "
                "Split it into smaller included files"
            )
        return super()._generate(source, *args, **kwargs)

    def _load_template(self, name: str, globals: Any) -> Any:  # noqa: A002 - as Jinja2 calls it
        # Every lookup of a missing file hits the disk.
        self.slow()
        return super()._load_template(name, globals)


def count_context_arguments(function: Callable[..., Any]) -> int:
    """Return 1 if Jinja2 passes a context or environment as the function's first argument, and otherwise 0."""
    return 1 if getattr(function, "jinja_pass_arg", None) else 0
