"""Outbox templates and the test helpers follow a Django project's time zone and configuration."""

from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import psycopg
import pytest
from django.apps import AppConfig, apps
from django.db import connections
from django.template.defaultfilters import floatformat
from django.test import override_settings
from django.utils import timezone, translation
from django.utils.formats import number_format
from django.utils.functional import lazystr
from django.utils.html import escape, format_html
from django.utils.safestring import mark_safe
from django.utils.translation import gettext
from markupsafe import Markup
from pydantic import BaseModel

from outbox_mail import InvalidRequestError, enqueue
from outbox_mail.testing.deliver_inline import InlineDelivery
from outbox_mail.testing.enqueued_messages import list_enqueued_messages, render_message
from outbox_mail.testing.recorder import OutboxRecorder
from tests.support.handles import django_connection

Connection = psycopg.Connection[Any]

MARCH_4 = date(2027, 3, 4)
NEW_YEAR = datetime(2026, 12, 31, 23, 30, tzinfo=UTC)


class Order(BaseModel):
    at: datetime


@pytest.fixture(autouse=True)
def django_database(database_url: str, connection: Connection) -> Iterator[None]:
    with django_connection(database_url) as own:
        own.set_autocommit(True)
        connections["default"] = own
        yield
        del connections["default"]


def write_template(folder: Path, source: str) -> None:
    (folder / "T").mkdir()
    (folder / "T/subject.txt").write_text("Hello")
    (folder / "T/body.txt").write_text(source)


def send(value: object) -> None:
    enqueue(connections["default"], to="ada@example.com", template="T", parameters={"v": value})


@pytest.mark.parametrize(
    ("value", "source", "expected"),
    [
        (NEW_YEAR, "{{ v | date }}", "Jan 1, 2027"),
        (NEW_YEAR, "{{ v | time(locale='de') }}; {{ v | datetime(locale='de') }}", "00:30; 01.01.2027, 00:30:00"),
        (NEW_YEAR, "{{ v }}", "2026-12-31T23:30:00Z"),
        (NEW_YEAR, "{{ v.strftime('%Y%m%dT%H%M%SZ %Z %z') }}", "20261231T233000Z UTC +0000"),
        (NEW_YEAR, "{{ v.day }} {{ v.hour }} {{ v.isoformat() }}", "31 23 2026-12-31T23:30:00+00:00"),
        ([NEW_YEAR, timedelta(days=182)], "{{ v[0] + v[1] }}", "2027-07-01T23:30:00Z"),
        ([NEW_YEAR, timedelta(days=182)], "{{ (v[0] + v[1]) | time(locale='de') }}", "01:30"),
        (NEW_YEAR, "{{ v.replace(month=7) | time(locale='de') }}", "01:30"),
        (NEW_YEAR, "{{ v | date(timezone='UTC') }}", "Dec 31, 2026"),
        (NEW_YEAR, "{{ v | time('H:mm') }} UTC", "0:30 UTC"),
        (NEW_YEAR, "{{ v | time('H:mm') }} ({{ v | time('H:mm', timezone='UTC') }} UTC)", "0:30 (23:30 UTC)"),
        ([NEW_YEAR, None], "{{ v[0] | time('H', v[1]) }} ({{ v[0] | time('H', 'UTC') }} UTC)", "0 (23 UTC)"),
        ([NEW_YEAR, ""], "{{ v[0] | time('H', timezone=v[1] or 'UTC') }} UTC", "23 UTC"),
        ([Order(at=NEW_YEAR)], "{{ v[0].at | date }}", "Jan 1, 2027"),
        (Order(at="2026-12-31T23:30:00Z"), "{{ v.at | date }}", "Jan 1, 2027"),
        (datetime(2026, 10, 25, 1, 30, tzinfo=UTC), "{{ v | time(locale='de') }}", "02:30"),
        (datetime(1890, 1, 1, 23, 30, tzinfo=UTC), "{{ v | date }}", "Jan 2, 1890"),
        (datetime.max.replace(tzinfo=UTC), "{{ v | date }}", "Dec 31, 9999"),
        (NEW_YEAR.astimezone(ZoneInfo("America/Lima")), "{{ v }}", "2026-12-31T18:30:00-05:00"),
        (NEW_YEAR.astimezone(ZoneInfo("UTC")), "{{ v | date }}", "Dec 31, 2026"),
        (NEW_YEAR.replace(tzinfo=None), "{{ v | date }}", "Dec 31, 2026"),
    ],
)
def test_only_the_filters_print_a_utc_datetime_in_the_time_zone_of_the_enqueuing_request(
    connection: Connection, tmp_path: Path, value: object, source: str, expected: str
) -> None:
    write_template(tmp_path, source)
    with timezone.override("Europe/Berlin"):
        send(value)

    assert render_message(list_enqueued_messages(connection)[0], tmp_path).text == expected


@pytest.mark.parametrize(("zone", "expected"), [("Etc/Unknown", "00:30"), (ZoneInfo("Asia/Tokyo"), "08:30")])
def test_timezone_may_be_unknown_to_the_browser_or_a_zoneinfo(
    connection: Connection, tmp_path: Path, zone: object, expected: str
) -> None:
    write_template(tmp_path, "{{ v.at | time('HH:mm', timezone=v.zone) }}")
    with timezone.override("Europe/Berlin"):
        send({"at": NEW_YEAR, "zone": zone})

    assert render_message(list_enqueued_messages(connection)[0], tmp_path).text == expected


@pytest.mark.parametrize(
    ("zone", "expected"), [("Europe/London", "23:30 00:30"), (timezone.get_fixed_timezone(-300), "18:30 18:30")]
)
def test_the_filters_follow_a_zone_that_is_at_utc_in_winter_or_has_no_name(
    connection: Connection, tmp_path: Path, zone: Any, expected: str
) -> None:
    write_template(tmp_path, "{{ v | time(locale='de') }} {{ v.replace(month=7) | time(locale='de') }}")
    with timezone.override(zone):
        send(NEW_YEAR)

    assert render_message(list_enqueued_messages(connection)[0], tmp_path).text == expected


@pytest.mark.parametrize(
    ("language", "locale", "stored", "expected"),
    [
        pytest.param("en-gb", None, "en-GB", "04/03/2027", marks=pytest.mark.quick),
        ("en-gb", "en-US", "en-US", "3/4/27"),
        ("en-gb", "", None, "3/4/27"),
        ("xx", None, "xx", "3/4/27"),
        ("not a language", None, None, "3/4/27"),
        (None, None, None, "3/4/27"),
    ],
)
def test_locale_defaults_to_the_active_language(
    connection: Connection,
    tmp_path: Path,
    *,
    language: str | None,
    locale: str | None,
    stored: str | None,
    expected: str,
) -> None:
    write_template(tmp_path, "{{ v | date('short') }}")
    with translation.override(language):
        enqueue(connections["default"], to="a@example.com", template="T", parameters={"v": MARCH_4}, locale=locale)

    [message] = list_enqueued_messages(connection)
    assert message.locale == stored
    assert render_message(message, tmp_path).text == expected


def test_locale_is_the_language_code_outside_a_request(connection: Connection, tmp_path: Path) -> None:
    write_template(tmp_path, "{{ v | date('short') }}")
    with override_settings(LANGUAGE_CODE="en-gb"):
        send(MARCH_4)
    translation.deactivate_all()

    assert render_message(list_enqueued_messages(connection)[0], tmp_path).text == "04/03/2027"


@pytest.mark.parametrize(
    ("project", "active", "stored"),
    [
        ({"LANGUAGE_CODE": "en-us"}, None, None),
        ({"LANGUAGE_CODE": "en-us"}, "en-us", "en-US"),
        ({"LANGUAGE_CODE": "de", "OUTBOX_MAIL_DEFAULT_LOCALE": "de-CH"}, None, None),
        ({"LANGUAGE_CODE": "de", "OUTBOX_MAIL_DEFAULT_LOCALE": "de-CH"}, "fr", "fr"),
    ],
)
def test_default_locale_takes_the_place_of_the_language_code(connection: Connection, project, active, stored) -> None:
    with override_settings(**project):
        if active:
            translation.activate(active)
        send(MARCH_4)
    translation.deactivate_all()

    assert list_enqueued_messages(connection)[0].locale == stored


def test_template_in_another_language_keeps_its_formats(connection: Connection, tmp_path: Path) -> None:
    write_template(tmp_path, "{{ v | date('long') }}")
    (tmp_path / "T/template.toml").write_text('language = "de"')
    with translation.override("en-us"):
        send(MARCH_4)

    assert render_message(list_enqueued_messages(connection)[0], tmp_path).text == "4. März 2027"


@pytest.mark.parametrize(("use_tz", "expected"), [(True, "Jan 1, 2027"), (False, "Dec 31, 2026")])
def test_a_declared_datetime_follows_the_time_zone_setting(
    connection: Connection, tmp_path: Path, use_tz: bool, expected: str
) -> None:
    write_template(tmp_path, "{{ v | date }}")
    (tmp_path / "T/manifest.toml").write_text('[parameters]\nv = "datetime"\n')
    with override_settings(TIME_ZONE="Europe/Berlin", USE_TZ=use_tz):
        send(NEW_YEAR)

    [message] = list_enqueued_messages(connection)
    assert message.parameters == {"v": "2026-12-31T23:30:00Z"}
    assert render_message(message, tmp_path).text == expected


@pytest.mark.parametrize(
    "value",
    [format_html("<b>{}</b>", 1), escape("Ada"), mark_safe(lazystr("<br>")), [{"note": Markup("<br>")}]],
)
def test_safe_html_is_refused(connection: Connection, value: object) -> None:
    with pytest.raises(InvalidRequestError) as caught:
        send(value)

    assert caught.value.field == "parameters.v"
    assert list_enqueued_messages(connection) == []


@translation.override("en-us")
def test_formatted_numbers_translations_and_plain_strings_are_accepted(connection: Connection) -> None:
    numbers = [floatformat(-1234.5, "2g"), number_format(7)]

    send([*numbers, gettext("Q&A"), "".join(mark_safe("<br>")), "".join(Markup("<br>"))])

    assert list_enqueued_messages(connection)[0].parameters == {"v": ["-1,234.50", "7", "Q&A", "<br>", "<br>"]}


def test_render_message_uses_the_template_settings(
    connection: Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_template(tmp_path, "{{ v | decimal | shout }}")
    (tmp_path / "shouting_hook.py").write_text("def configure(env):\n    env.filters['shout'] = '{}!'.format\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("OUTBOX_MAIL_TEMPLATES", str(tmp_path))
    monkeypatch.setenv("OUTBOX_MAIL_TEMPLATE_HOOK", "shouting_hook:configure")
    monkeypatch.setenv("OUTBOX_MAIL_DEFAULT_LOCALE", "de")
    send(1.5)

    [message] = list_enqueued_messages(connection)
    assert render_message(message).text == "1,5!"
    assert render_message(message, tmp_path).text == "1,5!"


@pytest.mark.parametrize(
    ("settings", "expected"), [({}, "shop@example.com"), ({"default_sender": "own@example.com"}, "own@example.com")]
)
def test_inline_delivery_uses_the_default_from_email(
    monkeypatch: pytest.MonkeyPatch, hello: Path, settings: dict[str, str], expected: str
) -> None:
    monkeypatch.setitem(apps.app_configs, "outbox_mail", AppConfig.create("outbox_mail.django"))
    record = OutboxRecorder()
    with record.recording(), override_settings(DEFAULT_FROM_EMAIL="shop@example.com"):
        enqueue(connections["default"], to="ada@example.com", subject="Hello", text="Hello")
        [email] = InlineDelivery(record, {"templates": str(hello), **settings})()

    assert email.header("From") == expected
