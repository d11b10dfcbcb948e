"""Add the application's own filters, tests and globals to the sandbox.

The functions are trusted code, but templates exchange only plain data with them.
"""

from collections.abc import Callable, Iterator, Mapping, MappingView
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Final

from jinja2.exceptions import TemplateRuntimeError, UndefinedError
from markupsafe import Markup, escape

from outbox_mail.config.module_loader import load_module
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.templates.data.typed_values import TypedText, convert_scalar
from outbox_mail.mail.templates.data.untyped_numbers import JoinedDigits
from outbox_mail.mail.templates.jinja.allowlist import DATA_TYPES, TemplateHookFunction
from outbox_mail.mail.templates.jinja.gettext_functions import GETTEXT_FUNCTIONS, GettextFunction
from outbox_mail.mail.templates.jinja.internals import count_context_arguments
from outbox_mail.mail.templates.jinja.sandbox import ResourceLimitedEnvironment
from outbox_mail.mail.templates.render_limits import RenderLimitError

HOOK_VARIABLE: Final = "OUTBOX_MAIL_TEMPLATE_HOOK"
_OPTIONS: Final = ("trim_blocks", "lstrip_blocks", "keep_trailing_newline", "newstyle_gettext")


@dataclass(slots=True)
class EnvironmentOptions:
    """The Jinja2 environment settings that are passed to the application's template hook, which may change them."""

    filters: dict[str, Callable[..., Any]] = field(default_factory=dict)
    tests: dict[str, Callable[..., Any]] = field(default_factory=dict)
    globals: dict[str, Any] = field(default_factory=GETTEXT_FUNCTIONS.copy)
    policies: dict[str, Any] = field(default_factory=dict)
    trim_blocks: bool = False
    lstrip_blocks: bool = False
    keep_trailing_newline: bool = False
    newstyle_gettext: bool = True


@cache
def load_template_hook(path: str) -> EnvironmentOptions:
    """Call the template hook named by ``path`` (``module:function``) and return the options that it configured.

    Returns the default options if ``path`` is empty. Raises ``ConfigurationError`` if the hook cannot be imported,
    raises an exception or sets an invalid option.
    """
    options = EnvironmentOptions()
    path = path.strip()
    if not path:
        return options
    module, _, name = path.rpartition(":" if ":" in path else ".")
    hook = None
    if module and "/" not in module:
        try:
            hook = getattr(load_module(module), name, None)
        except ConfigurationError as error:
            raise ConfigurationError(f"{HOOK_VARIABLE}: {error}") from error
    if not callable(hook):
        raise ConfigurationError(
            f"{HOOK_VARIABLE}: {path!r} is not a function. Use module:function, such as shop.mail:configure_templates"
        )
    try:
        hook(options)
    except Exception as error:
        raise ConfigurationError(
            f"{HOOK_VARIABLE}: {path} raised {type(error).__name__}: {error}. The function must take one argument, "
            f"on which it may set these attributes: filters, tests, globals, policies, {', '.join(_OPTIONS)}"
        ) from error
    _validate_options(options)
    return options


def _validate_options(options: EnvironmentOptions) -> None:
    functions: list[tuple[str, object]] = [*options.filters.items(), *options.tests.items()]
    for name, function in functions:
        if not callable(function):
            raise ConfigurationError(f"{HOOK_VARIABLE}: the filter or test {name!r} is not callable. Assign a function")
    for name, value in options.globals.items():
        try:
            options.globals[name] = value if callable(value) else _convert_to_data(value, lambda _: None)
        except TemplateRuntimeError as error:
            raise ConfigurationError(
                f"{HOOK_VARIABLE}: the global {name!r} is invalid: {error}. "
                "Use a function or plain data, such as a dict of the values that the templates need"
            ) from None


def apply_hook_options(environment: ResourceLimitedEnvironment, options: EnvironmentOptions) -> None:
    """Apply the options to this environment only. Custom filters and globals override the built-in ones."""

    def wrap_all(values: Mapping[str, Any]) -> dict[str, Any]:
        return {name: _wrap_value(environment, name, value) for name, value in values.items()}

    environment.filters = {**environment.filters, **wrap_all(options.filters)}
    environment.tests = {**environment.tests, **wrap_all(options.tests)}
    environment.globals = {**environment.globals, **GETTEXT_FUNCTIONS, **wrap_all(options.globals)}
    environment.policies = {**environment.policies, **options.policies}
    for option in _OPTIONS:
        setattr(environment, option, getattr(options, option))


def _wrap_value(environment: ResourceLimitedEnvironment, name: str, value: Any) -> Any:
    def visit_item(item: object) -> None:
        environment.tick()
        if isinstance(item, Markup):
            environment.report_markup(item)

    if isinstance(value, GettextFunction):
        return value
    if not callable(value):
        return _convert_to_data(value, visit_item)
    first = count_context_arguments(value)

    def call_with_limits(*args: Any, **kwargs: Any) -> Any:
        environment.slow()
        template_args = args[first:]
        for argument in (*template_args, *kwargs.values()):
            environment.require_plain_data(argument)
        try:
            result = value(*args, **kwargs)
        except UndefinedError, RenderLimitError, MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - its message may contain a parameter's value
            environment.meter.count_value_size([template_args, kwargs])  # Reports a missing parameter.
            raise TemplateRuntimeError(f"{name} from {HOOK_VARIABLE} raised {type(error).__name__}") from None
        return environment.measure(_convert_to_data(result, visit_item))

    return TemplateHookFunction(call_with_limits, getattr(value, "jinja_pass_arg", None))


def _convert_to_data(value: Any, visit: Callable[[object], None]) -> Any:
    """Convert a value to the plain data types that template parameters use. Safe markup stays marked as safe.

    ``visit`` is called with the value and with every item nested in it.
    """
    if hasattr(type(value), "__html__"):
        value = escape(value)
    visit(value)
    if isinstance(value, Mapping):
        return {key: _convert_to_data(item, visit) for key, item in value.items()}
    if isinstance(value, (list, tuple, Iterator, MappingView)):
        items: Any = value
        return (tuple if isinstance(value, tuple) else list)(_convert_to_data(item, visit) for item in items)
    if isinstance(value, str) and not isinstance(value, (Markup, TypedText, JoinedDigits)):
        return str(value)
    try:
        return value if isinstance(value, DATA_TYPES) else convert_scalar(value)
    except TypeError:
        raise TemplateRuntimeError(f"templates cannot use an object of type {type(value).__name__}") from None
