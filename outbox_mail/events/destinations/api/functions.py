"""Load and validate the functions named by a destination's ``call`` and ``login`` keys."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any, Final

from outbox_mail.config.module_loader import load_module
from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.errors import ConfigurationError

UserFunction = Callable[..., Any]

_PARAMETERS: Final = {"call": ("event", "client"), "login": ("client",)}


def load_function(key: str, reference: str) -> UserFunction:
    """Import the ``module:function`` given for the key ``call`` or ``login``.

    Raises ``ConfigurationError`` if the function is missing or unsuitable.
    """
    module, _, name = reference.partition(":")
    if not module or not name:
        raise ConfigurationError(f'{key}: must be "module:function", such as "shop.erp:send"')
    with prefix_errors(f"{key}: "):
        function: UserFunction | None = getattr(load_module(module), name, None)
    if not callable(function):
        raise ConfigurationError(f"{key}: {module} has no function {name}. Check the name after the colon")
    validate_function(key, function)
    return function


def validate_function(key: str, function: UserFunction) -> None:
    """Raise ``ConfigurationError`` unless the function is synchronous and accepts the arguments for its key."""
    parameters = _PARAMETERS[key]
    remedy = f"Define it as def NAME({', '.join(parameters)})"
    for candidate in (function, type(function).__call__):
        if inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate):
            raise ConfigurationError(f"{key}: the function must not be async. {remedy}")
        if inspect.isgeneratorfunction(candidate):
            raise ConfigurationError(f"{key}: the function must not be a generator. Remove the yield statement")
    try:
        # A decorator may supply some arguments, so only the outermost signature matters.
        inspect.signature(function, follow_wrapped=False, annotation_format=Format.FORWARDREF).bind(*parameters)
    except TypeError:
        raise ConfigurationError(f"{key}: the function has the wrong parameters. {remedy}") from None
    except ValueError:
        return  # Functions that are implemented in C may have no signature.


def call_function(function: UserFunction, *arguments: object) -> object:
    """Call the function and return its result. Raises ``TypeError`` if the result shows that its body did not run.

    A decorator can hide an async function or a generator from ``validate_function()``.
    """
    result = function(*arguments)
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise TypeError("the function returned a coroutine or generator, so it did not run. Remove async and yield")
    return result
