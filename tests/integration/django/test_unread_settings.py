"""A Django setting is reported unless the environment variable of the same name puts its value into effect."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from django.test import override_settings
from django.utils.functional import lazy

from outbox_mail.django.checks import check_settings
from tests.support.handles import django_connection

pytestmark = pytest.mark.quick

NAME = "OUTBOX_MAIL_REDIRECT_TO"


@pytest.fixture(autouse=True)
def configured_django(database_url: str) -> Iterator[None]:
    with django_connection(database_url):
        yield


@pytest.mark.parametrize(
    ("setting", "variable", "is_reported"),
    [
        ("qa@example.com", "qa@example.com", False),
        ("qa@example.com", '"qa@example.com"\n', False),
        ("qa@example.com\n", "qa@example.com\n", False),
        (30, "30", False),
        (30.0, "30", False),
        (True, "1", False),
        (False, "False", False),
        (Path("/srv/templates"), "/srv/templates", False),
        (["a.example", "b.example"], "a.example,b.example", False),
        (None, None, False),
        ("", None, False),
        ("qa@example.com", None, True),
        ("qa@example.com", "", True),
        ("qa@example.com", "ada@example.com", True),
        (None, "qa@example.com", True),
        (30, "soon", True),
        (0, None, True),
        (False, None, True),
        (True, "false", True),
        (["a.example", "b.example"], "a.example", True),
        pytest.param(lazy(pytest.fail, str)("Evaluated before the apps are ready"), None, True, id="lazy"),
    ],
)
def test_check_compares_a_setting_with_its_variable(
    monkeypatch: pytest.MonkeyPatch, *, setting: object, variable: str | None, is_reported: bool
) -> None:
    monkeypatch.delenv(NAME, raising=False)
    if variable is not None:
        monkeypatch.setenv(NAME, variable)

    with override_settings(**{NAME: setting}):
        assert any(each.id == "outbox_mail.W008" for each in check_settings()) is is_reported
