"""Formatting of values in the CLI and the console."""

from datetime import datetime, timedelta, timezone

from outbox_mail.operations.formatting import format_age, format_json


def test_durations_are_never_negative() -> None:
    assert format_age(-0.01) == "0.0 s"


def test_json_timestamps_are_utc() -> None:
    new_york = timezone(timedelta(hours=-5))
    assert format_json(datetime(2026, 12, 24, 12, 28, tzinfo=new_york)) == '"2026-12-24T17:28:00+00:00"'
    assert format_json(datetime.max.replace(tzinfo=new_york)) == '"9999-12-31T23:59:59.999999-05:00"'
