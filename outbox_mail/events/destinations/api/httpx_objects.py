"""Recognises objects of httpx, which look like those of httpx2, but which httpx2 rejects obscurely or misreads."""

import traceback
from collections.abc import Iterable

from outbox_mail.errors import ErrorClass, FailureScope, ProviderError, UsageError


def check_client_values(values: Iterable[object]) -> None:
    """Raise ``ProviderError`` if a function has given its client an object of httpx."""
    if name := _find_httpx_class(values):
        raise ProviderError(
            "httpx_object",
            f"the client is an httpx2.Client, but was given an httpx.{name}. Import httpx2 instead of httpx",
            error_class=ErrorClass.OPERATOR,
            reach=FailureScope.PERHAPS_ALL,
        )


def check_test_values(argument: str, values: Iterable[object]) -> None:
    """Raise ``UsageError`` if a test's fake API consists of objects of httpx."""
    if name := _find_httpx_class(values):
        raise UsageError(argument, f"cannot use an httpx.{name}", "Import httpx2 instead of httpx")


def find_missed_handler(error: BaseException) -> str | None:
    """Return the class of httpx that would have caught the client's exception, if the code that it left names one."""
    class_names = {class_.__name__ for class_ in type(error).__mro__ if class_.__module__ == "httpx2"}
    for frame, _ in traceback.walk_tb(error.__traceback__):
        names = frame.f_code.co_names
        for name in class_names.intersection(names):
            if "httpx" in names or getattr(frame.f_globals.get(name), "__module__", None) == "httpx":
                return name
    return None


def _find_httpx_class(values: Iterable[object]) -> str | None:
    for value in values:
        for class_ in type(value).__mro__:
            if class_.__module__ == "httpx":
                return class_.__name__
    return None
