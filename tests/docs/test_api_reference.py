"""The Python API page has one entry for each argument of each public function."""

import inspect
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import outbox_mail
from docs.api_reference import parse_docstring
from outbox_mail.django import email_options
from outbox_mail.sync import Api, Sync
from outbox_mail.testing.syncs import SyncResult, run_sync

PAGE = Path(__file__).parents[2] / "docs/reference/python.md"


def list_public_functions() -> list[Callable[..., Any]]:
    functions = [email_options, run_sync, Sync, SyncResult.get_row, Api.fetch, Api.search, Api.create, Api.update]
    functions += [Api.delete, Sync.watch, Sync.install, Sync.receiving, Sync.link]
    functions += [Sync.catch_up, Sync.repair]
    for name in outbox_mail.__all__:
        export = getattr(outbox_mail, name)
        if inspect.isfunction(export):
            functions.append(export)
        else:
            functions += [method for key, method in inspect.getmembers(export, inspect.ismethod) if key[0] != "_"]
    return functions


def list_arguments(function: Callable[..., Any]) -> list[str]:
    return [name for name in inspect.signature(function).parameters if name != "self"]


SYNCHRONOUS = [function for function in list_public_functions() if not inspect.iscoroutinefunction(function)]
ASYNCHRONOUS = [function for function in list_public_functions() if inspect.iscoroutinefunction(function)]


@pytest.mark.parametrize("function", SYNCHRONOUS, ids=lambda function: function.__qualname__)
def test_docstring_describes_exactly_the_arguments(function: Callable[..., Any]) -> None:
    described = [name for name, description in parse_docstring(function).arguments if description]

    assert described == list_arguments(function)


@pytest.mark.parametrize("function", SYNCHRONOUS, ids=lambda function: function.__qualname__)
def test_page_has_one_entry_for_each_argument(function: Callable[..., Any]) -> None:
    section = PAGE.read_text().partition(f"# `{function.__qualname__}`\n")[2].partition("\n#")[0]

    assert re.findall(r"^- \*\*`(\w+)`\*\* \(`", section, re.MULTILINE) == list_arguments(function)


@pytest.mark.parametrize("function", ASYNCHRONOUS, ids=lambda function: function.__qualname__)
def test_async_function_has_the_signature_of_its_synchronous_version(function: Callable[..., Any]) -> None:
    synchronous = getattr(outbox_mail, function.__name__.removeprefix("a"))

    assert inspect.signature(function) == inspect.signature(synchronous)
