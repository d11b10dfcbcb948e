"""Templates are built and compiled in many threads at once, so they must avoid functions that are not thread-safe."""

import ast
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest

from outbox_mail.mail.templates import library
from tests.support.fixtures.templates import Write

FILES = {"T/subject.txt": "Hi", "T/body.txt": "{{ -2 | abs }} {{ 'ab' | length }} {{ 1_000.5 + 2.5e-1 }} {{ 0.1 }}"}


def test_building_a_library_parses_no_python_source(write: Write) -> None:
    """On Python 3.11.7, concurrent calls of ``ast.parse()`` can raise ``SystemError``."""
    with patch.object(ast, "parse", wraps=ast.parse) as parse:
        write(FILES)

    parse.assert_not_called()


def test_compiling_a_template_parses_no_python_source(write: Write) -> None:
    templates = write(FILES)

    with patch.object(ast, "parse", wraps=ast.parse) as parse:
        content = templates.render("T", {})

    parse.assert_not_called()
    assert content.text == "2 2 1000.75 0.1"


def test_large_newsletters_take_turns_and_delay_no_urgent_or_small_email(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    templates = write({"T/subject.txt": "Hi", "T/body.html": "<p>{{ text }}</p>"})
    apply_style_sheets = library.apply_style_sheets
    started, may_finish = threading.Semaphore(0), threading.Event()

    def apply_slowly(html, **options):
        if "news" in html:
            started.release()
            may_finish.wait(60)
        return apply_style_sheets(html, **options)

    monkeypatch.setattr(library, "apply_style_sheets", apply_slowly)
    with ThreadPoolExecutor(2) as executor:
        try:
            newsletters = [
                executor.submit(templates.render, "T", {"text": "news " * 5000}, is_urgent=False) for _ in range(2)
            ]
            assert started.acquire(timeout=60)

            assert templates.render("T", {"text": "reset " * 5000}, is_urgent=True).text.startswith("reset")
            assert templates.render("T", {"text": "receipt"}, is_urgent=False).text.startswith("receipt")
            assert not started.acquire(timeout=0.2)
        finally:
            may_finish.set()

    assert all(each.result().text.startswith("news") for each in newsletters)
