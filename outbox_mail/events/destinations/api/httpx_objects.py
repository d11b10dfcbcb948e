"""Recognises objects of httpx, which look like those of httpx2, but which httpx2 rejects obscurely or misreads."""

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


def _find_httpx_class(values: Iterable[object]) -> str | None:
    for value in values:
        for class_ in type(value).__mro__:
            if class_.__module__ == "httpx":
                return class_.__name__
    return None
