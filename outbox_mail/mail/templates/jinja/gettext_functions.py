"""The gettext functions behind ``_()`` and ``{% trans %}``, in both of Jinja2's calling styles.

Jinja2's own functions support one style at a time, format text outside the render limits, and mark ``_(parameter)``
as safe HTML.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Protocol

from jinja2 import Environment, nodes, pass_environment
from jinja2.exceptions import TemplateRuntimeError
from markupsafe import Markup

from outbox_mail.mail.templates.data.printf import format_printf
from outbox_mail.mail.templates.data.untyped_numbers import reject_joined_digits
from outbox_mail.mail.templates.jinja.allowlist import FilterValueError
from outbox_mail.mail.templates.render_limits import RenderCostMeter
from outbox_mail.mail.templates.storage.catalog_files import CONTEXT_SEPARATOR

# Any other percent sign is text, as translators write it in "50 %" or "%50".
_FIELD: Final = re.compile(r"%%|%\((?P<name>[^()]{0,100})\)(?P<format>[-+#0]{0,4}\d{0,3}(?:\.\d{1,3})?[sdifgerxX])?")
_IMPLICIT_FIELD: Final = re.compile(r"%%|%\((?:num|context)\)")


class _Sandbox(Protocol):
    meter: RenderCostMeter
    meter_output: Callable[[Any], Any]
    find_translation: Callable[[str, int | None], str | None]
    report_markup: Callable[[str], None]


@dataclass(frozen=True, slots=True)
class GettextFunction:
    """A translation function that templates can call: ``gettext``, ``ngettext``, ``pgettext`` or ``npgettext``."""

    arguments: tuple[str, ...]
    is_html: bool = False
    """Whether the message is a literal in an HTML file, which makes it and its translation safe markup."""
    is_formatted_later: bool = False
    """Whether the template fills in the placeholders itself, as with Jinja2's old-style gettext."""

    @pass_environment
    def __call__(self, environment: _Sandbox, /, *args: Any, **variables: Any) -> str:
        if len(args) != len(self.arguments):
            raise TemplateRuntimeError(
                f"the gettext function takes the positional arguments ({', '.join(self.arguments)}), "
                "followed by keyword arguments for the placeholders"
            )
        environment.meter.count_value_size(args)
        given = dict(zip(self.arguments, args, strict=True))
        if given["message"] is None:
            return ""
        count = _parse_count(given["num"]) if "num" in given else None
        source = str(given["message" if count in (None, 1) else "plural"])
        text = None
        for key in _build_keys(given):
            text = text or environment.find_translation(key, count)
        if text is None:
            text = source
        elif self.is_html:
            environment.report_markup(text)
        implicit = {name: given[name] for name in ("num", "context") if name in given}
        if variables or not (self.is_formatted_later or "%" in _IMPLICIT_FIELD.sub("", source)):
            text = self._fill_placeholders(environment, text, implicit | variables)
        return Markup(text) if self.is_html else text  # noqa: S704 - the values were escaped

    def _fill_placeholders(self, environment: _Sandbox, text: str, values: Mapping[str, Any]) -> str:
        def format_field(field: re.Match[str]) -> str:
            if field[0] == "%%":
                return "%"
            if not field["format"] or field["name"] not in values:
                raise TemplateRuntimeError(
                    "the message or its translation in the catalogue has an unknown or incomplete placeholder "
                    "(write %(name)s, where name is a variable that the template passes to the message)"
                )
            pattern = (Markup if self.is_html else str)(f"%{field['format']}")
            value = values[field["name"]]
            environment.meter_output(value)
            filled = format_printf(pattern, (value,))
            environment.meter.reserve_output_size(len(filled))
            return filled

        environment.meter.tick(len(text))
        return _FIELD.sub(format_field, text)


GETTEXT_FUNCTIONS: Final = {
    "_": GettextFunction(("message",)),
    "gettext": GettextFunction(("message",)),
    "ngettext": GettextFunction(("message", "plural", "num")),
    "pgettext": GettextFunction(("context", "message")),
    "npgettext": GettextFunction(("context", "message", "plural", "num")),
}


def _build_keys(arguments: Mapping[str, Any]) -> list[str]:
    """Return the keys under which a catalogue may hold the message of a call, in lookup order."""
    key = str(arguments["message"])
    if "context" in arguments:
        key = f"{arguments['context']}{CONTEXT_SEPARATOR}{key}"
    if "%%" in key:
        # Old-style extraction does not double the percent signs of a trans block without variables.
        return [key, key.replace("%%", "%")]
    return [key]


def _parse_count(value: Any) -> int:
    reject_joined_digits(value)
    try:
        number = abs(float(value))
    except TypeError, ValueError:
        raise FilterValueError("the count of a plural message must be a number", value) from None
    # gettext has rules only for integers. In most languages, fractions take the same form as 2.
    return int(number) if number.is_integer() else 2


def _find_calls(environment: Environment, tree: nodes.Template) -> Iterator[tuple[nodes.Call, dict[str, nodes.Expr]]]:
    """Yield each call of a gettext function, and its positional arguments by name."""
    for call in tree.find_all(nodes.Call):
        function: object = environment.globals.get(call.node.name) if isinstance(call.node, nodes.Name) else None
        if isinstance(function, GettextFunction):
            yield call, dict(zip(function.arguments, call.args, strict=False))


def find_gettext_calls(environment: Environment, tree: nodes.Template) -> Iterator[tuple[nodes.Call, bool]]:
    """Yield each call of a gettext function, and whether its message is a literal."""
    for call, arguments in _find_calls(environment, tree):
        texts = [node for name, node in arguments.items() if name != "num"]
        yield call, call.dyn_args is None and all(isinstance(text, nodes.Const) for text in texts)


def find_message_keys(environment: Environment, tree: nodes.Template) -> Iterator[str]:
    """Yield the catalogue keys of the literal messages in a file."""
    for _, arguments in _find_calls(environment, tree):
        literals = {name: node.value for name, node in arguments.items() if isinstance(node, nodes.Const)}
        if "message" in literals:
            yield from _build_keys(literals)


def find_format_strings(tree: nodes.Template) -> Iterator[nodes.Node | None]:
    """Yield each expression that the template formats with ``%`` or the ``format`` filter."""
    yield from (node.left for node in tree.find_all(nodes.Mod))
    yield from (node.node for node in tree.find_all(nodes.Filter) if node.name == "format")
