"""Limit the CPU time, work and output size of template rendering.

Worker threads cannot be interrupted from outside, so the rendering code checks these limits itself as it runs.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from jinja2.exceptions import TemplateRuntimeError
from jinja2.runtime import Macro, Undefined
from jinja2.utils import Cycler, Joiner, Namespace
from markupsafe import Markup, escape

from outbox_mail.mail.templates.data.traits import RichDict, RichTuple, read_traits, strip_traits

try:
    # Escapes like ``escape`` but skips creating a ``Markup`` object, which costs five times as much.
    from markupsafe._speedups import _escape_inner as escaped
except ImportError:  # A build without the C extension
    from markupsafe import escape as escaped

_CLOCK_CHECK_INTERVAL: Final = 2000
_SLOW_OPERATION_WEIGHT: Final = 100
_SCALAR_COST: Final = 8
SCALAR_TYPES: Final = frozenset({int, float, bool, type(None)})
_RICH_CONTAINERS: Final = frozenset({RichDict, RichTuple})


@dataclass(frozen=True, slots=True)
class RenderLimits:
    """The limits on the CPU time, number of operations and output size for rendering one email."""

    output_chars: int = 1_000_000
    """The maximum size of a subject, body or intermediate value."""
    work: int = 10_000_000
    """The work budget. Each character produced, list item, loop iteration and call costs one unit."""
    cpu_seconds: float = 2.0
    """The CPU time limit per render. A wall-clock limit would fail messages on a suspended or overloaded worker."""
    source_bytes: int = 256_000
    """The maximum size of a template file."""
    nodes: int = 20_000
    """The maximum number of syntax nodes per file. Each takes a few kilobytes of memory to compile."""
    items: int = 10_000
    """The maximum length of a ``range`` or similar sequence."""


class RenderLimitError(TemplateRuntimeError):
    """Raised when rendering a template exceeds a limit on time, work or output size."""


class RenderBudget:
    """The number of operations and the CPU time that remain available for rendering the current email."""

    __slots__ = ("check_at", "cpu_at", "left")

    def __init__(self, limits: RenderLimits) -> None:
        self.left = limits.work
        self.check_at = max(0, limits.work - _CLOCK_CHECK_INTERVAL)
        self.cpu_at = time.thread_time() + limits.cpu_seconds

    def check_limits(self) -> None:
        """Raise ``RenderLimitError`` if rendering has exceeded its work limit or CPU time limit."""
        if self.left < 0:
            raise RenderLimitError(
                "rendering takes too many steps, probably because of an infinite loop or excessive output"
            )
        if time.thread_time() > self.cpu_at:
            raise RenderLimitError("rendering takes too long, probably because of an infinite loop or excessive output")
        self.check_at = max(0, self.left - _CLOCK_CHECK_INTERVAL)


class RenderCostMeter:
    """Tracks the resources that each thread uses to render a template, and enforces the render limits."""

    escaped = staticmethod(escaped)
    """Escapes text for HTML, returning the same object if nothing needs escaping."""

    def __init__(self, limits: RenderLimits) -> None:
        self.limits = limits
        self._local = threading.local()
        self.tick, self.slow = self._build_work_counters()

    def reset_budget(self) -> None:
        """Reset the current thread's operation and CPU time budget before a template is rendered."""
        self._local.budget = RenderBudget(self.limits)

    @contextmanager
    def pause_cpu_limit(self) -> Iterator[None]:
        """Exclude one-time work, such as parsing a catalogue, from the CPU time of the current render."""
        started_at = time.thread_time()
        yield
        self._local.budget.cpu_at += time.thread_time() - started_at

    def _build_work_counters(self) -> tuple[Callable[..., bool], Callable[[], bool]]:
        local = self._local

        # These are closures for speed, since they run on every loop iteration.
        def count_operations(cost: int = 1) -> bool:
            budget = local.budget
            budget.left -= cost
            if budget.left < budget.check_at:
                budget.check_limits()
            return True

        # For operations that can take milliseconds, such as comparing long lists: check the clock sooner.
        def count_slow_operation() -> bool:
            budget = local.budget
            budget.left -= 1
            budget.check_at += _SLOW_OPERATION_WEIGHT
            if budget.left < budget.check_at:
                budget.check_limits()
            return True

        return count_operations, count_slow_operation

    def build_output_size_checker(self, fallback: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return a function that checks the size of a template's output values against the render limits.

        The function returns the value to print, which for None is an empty string. Values other than strings, numbers,
        booleans and None are passed to the ``fallback`` callback.
        """
        local = self._local

        # A closure for speed, since it runs for every output value.
        def count_output_size(value: Any) -> Any:
            kind = type(value)
            budget = local.budget
            if kind is str or kind is Markup:
                budget.left -= len(value)
            else:
                budget.left -= _SCALAR_COST
                if kind not in SCALAR_TYPES:
                    value = fallback(value)
                elif value is None:
                    value = ""
            if budget.left < budget.check_at:
                budget.check_limits()
            return value

        return count_output_size

    def build_html_escaper(self, count_output_size: Callable[[Any], Any]) -> Callable[[Any], str]:
        """Return a function that HTML-escapes a value and counts its size against the render limits."""
        local = self._local

        # A single closure for speed, since it runs for every value written to HTML.
        def escape_html(value: Any) -> str:
            kind = type(value)
            if kind is not str:
                return str(count_output_size(value)) if kind in SCALAR_TYPES else escape(count_output_size(value))
            text = escaped(value)
            # Text that needs no escaping is not copied, so it is charged only when the fragments are joined.
            if text is not value:
                budget = local.budget
                budget.left -= len(text)
                if budget.left < budget.check_at:
                    budget.check_limits()
            return text

        return escape_html

    def reserve_output_size(self, size: int) -> None:
        """Count a value of ``size`` characters against the render limits before the value is built.

        Raises ``RenderLimitError`` if a limit would be exceeded.
        """
        if size > self.limits.output_chars:
            raise RenderLimitError(
                f"the template creates a value larger than {self.limits.output_chars} characters. "
                "Shorten the text or list that it builds"
            )
        self.tick(size)

    def count_value_size(self, value: Any) -> None:
        """Count the size of a value against the render limits, and raise ``RenderLimitError`` if it is too large.

        Nested items are counted every time they appear, because repeated references can make a small list print as
        huge output.
        """
        limit = self.limits.output_chars
        total = 0
        pending = [value]
        while pending and total <= limit:
            item = pending.pop()
            kind = type(item)
            if isinstance(item, str):
                total += len(item) + 1
            elif kind is dict or kind is Counter:
                total += 2 * len(item) + 1
                pending.extend(item)
                pending.extend(item.values())
            elif kind in _RICH_CONTAINERS:
                pending += [strip_traits(item), read_traits(item).get("text")]
            elif isinstance(item, (list, tuple)):
                total += len(item) + 1
                pending.extend(item)
            else:
                if kind not in SCALAR_TYPES:
                    self._require_allowed_type(item)
                total += _SCALAR_COST
        self.reserve_output_size(total)

    @staticmethod
    def _require_allowed_type(item: Any) -> None:
        if isinstance(item, Undefined):
            str(item)  # raises the error of a missing parameter
        # These types render as a few characters, regardless of their content.
        if not isinstance(item, (int, float, range, Macro, Namespace, Cycler, Joiner)):
            raise TemplateRuntimeError(
                f"expected a value such as a string, number or list, got an object of type {type(item).__name__}. "
                "If it is a function or method, add parentheses to call it"
            )

    def join_output(self, parts: Iterable[str]) -> str:
        """Concatenate the rendered output fragments, or raise ``RenderLimitError`` if the result would be too large."""
        pieces = parts if isinstance(parts, list) else list(parts)
        self.reserve_output_size(sum(map(len, pieces)))
        return "".join(pieces)
