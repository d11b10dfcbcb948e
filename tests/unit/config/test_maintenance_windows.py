"""Parsing of maintenance windows, including daylight saving time changes."""

from datetime import UTC, datetime, timedelta
from itertools import islice

import pytest

from outbox_mail.config.maintenance_windows import parse_maintenance_window
from outbox_mail.errors import ConfigurationError
from outbox_mail.operations.holds.recurrence import find_next_occurrence

# A Wednesday.
NOW = datetime(2026, 12, 23, 12, 0, tzinfo=UTC)


def periods(text: str, now: datetime = NOW, number: int = 2) -> list[str]:
    found = islice(parse_maintenance_window(text).iter_occurrences(now), number)
    return [f"{starts:%d %H:%M}-{ends:%d %H:%M}" for starts, ends in found]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Sun 02:00-04:00 Europe/Istanbul", ["26 23:00-27 01:00", "02 23:00-03 01:00"]),
        ("sunday 2:00 – 4:00  europe/istanbul", ["26 23:00-27 01:00", "02 23:00-03 01:00"]),
        ("SUN 02:00 to 04:00 UTC+3", ["26 23:00-27 01:00", "02 23:00-03 01:00"]),
        ("daily 03:00-03:30 Europe/Berlin", ["24 02:00-24 02:30", "25 02:00-25 02:30"]),
        ("03:00-03:30 Z", ["24 03:00-24 03:30", "25 03:00-25 03:30"]),
        ("Every day 11:30-12:30 UTC", ["23 11:30-23 12:30", "24 11:30-24 12:30"]),
        ("Mon-Fri 12:00-12:15 UTC", ["23 12:00-23 12:15", "24 12:00-24 12:15"]),
        ("weekends 12:00-12:15 UTC", ["26 12:00-26 12:15", "27 12:00-27 12:15"]),
        ("Tue, Thu 12:00-12:15 UTC", ["24 12:00-24 12:15", "29 12:00-29 12:15"]),
        ("Fri-Mon 12:00-12:15 UTC", ["25 12:00-25 12:15", "26 12:00-26 12:15"]),
        ("daily 23:00-01:00 UTC", ["23 23:00-24 01:00", "24 23:00-25 01:00"]),
        ("Tue 22:00-13:00 UTC", ["22 22:00-23 13:00", "29 22:00-30 13:00"]),
        ("Sat 22:00 - Mon 06:00 UTC", ["26 22:00-28 06:00", "02 22:00-04 06:00"]),
        ("Sun 00:00-24:00 UTC", ["27 00:00-28 00:00", "03 00:00-04 00:00"]),
        ("2026-12-24 18:00 - 2026-12-25 06:00 UTC", ["24 18:00-25 06:00"]),
        ("2026-12-24T18:00 until 2026-12-25T06:00 -05:00", ["24 23:00-25 11:00"]),
        ("2026-12-24 18:00-22:00 america/new york", ["24 23:00-25 03:00"]),
        ("2026-12-24 22:00-02:00 UTC", ["24 22:00-25 02:00"]),
        ("2026-12-22 22:00-23:00 UTC", []),
    ],
)
def test_common_window_formats_are_parsed(text, expected) -> None:
    assert periods(text) == expected


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("Sun 02:00-04:00", "a time zone is required, such as Europe/Istanbul or UTC"),
        ("Sun 02:00-04:00 Istanbul", "unknown time zone 'Istanbul'. Did you mean Europe/Istanbul?"),
        ("Sun 02:00-04:00 New York", "Did you mean America/New_York?"),
        ("Sun 02:00-04:00 CEST", "unknown time zone 'CEST'"),
        ("Sun 02:00-04:00 UTC+30", "unknown time zone 'UTC+30'"),
        ("Sun 02:00-04:00 nowhere", "unknown time zone 'nowhere'. Use an IANA name, such as Europe/Istanbul"),
        ("Sun 2-4 UTC", "unrecognized format"),
        ("Sun 02:00-25:00 UTC", "invalid time 25:00"),
        ("Sun 02:60-04:00 UTC", "invalid time 02:60"),
        ("Sun 24:00-25:00 UTC", "invalid time 25:00"),
        ("Sun 24:00-04:00 UTC", "24:00 is only valid as an end time"),
        ("Sun 02:00-02:00 UTC", "the end must be after the start. For a whole day, write 00:00-24:00"),
        ("Sat-Sun 02:00 - Mon 04:00 UTC", "exactly one start day"),
        ("2026-12-25 18:00 - 2026-12-24 06:00 UTC", "the end must be after the start"),
        ("2026-02-30 18:00-19:00 UTC", "day "),
        ("Son 02:00-04:00 UTC", "unrecognized format"),
        ("Sun, " * 100_000 + "Sun 02:00-04:00 UTC", "unrecognized format"),
    ],
)
def test_invalid_window_error_includes_example(text, said) -> None:
    with pytest.raises(ConfigurationError) as error:
        parse_maintenance_window(text)
    assert said in str(error.value)
    assert 'such as "Sun 02:00-04:00 Europe/Istanbul"' in str(error.value)


# In Berlin 02:00 becomes 03:00 on 29 March 2026, and 03:00 becomes 02:00 on 25 October.
SPRING = datetime(2026, 3, 28, 12, 0, tzinfo=UTC)
AUTUMN = datetime(2026, 10, 24, 12, 0, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "now", "expected"),
    [
        ("daily 04:00-05:00 Europe/Berlin", SPRING, ["29 02:00-29 03:00", "30 02:00-30 03:00"]),
        ("daily 01:00-04:00 Europe/Berlin", SPRING, ["29 00:00-29 02:00", "29 23:00-30 02:00"]),
        # The hour is skipped, so the time could mean before or after the change.
        ("daily 02:15-02:45 Europe/Berlin", SPRING, ["29 00:15-29 01:45", "30 00:15-30 00:45"]),
        # The hour repeats, and the window covers both occurrences.
        ("daily 02:15-02:45 Europe/Berlin", AUTUMN, ["25 00:15-25 01:45", "26 01:15-26 01:45"]),
        ("daily 01:00-04:00 Europe/Berlin", AUTUMN, ["24 23:00-25 03:00", "26 00:00-26 03:00"]),
    ],
)
def test_window_covers_ambiguous_times_at_dst_change(text, now, expected) -> None:
    assert periods(text, now) == expected


def test_window_never_ends_before_it_starts_on_any_day_of_a_year() -> None:
    for zone in ("Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Pacific/Apia", "UTC"):
        found = list(islice(parse_maintenance_window(f"daily 01:45-02:15 {zone}").iter_occurrences(NOW), 360))
        assert len(found) == 360
        assert all(timedelta(minutes=30) <= ends - starts <= timedelta(hours=2) for starts, ends in found)
        assert found == sorted(found)


@pytest.mark.parametrize(
    ("rule", "day", "expected"),
    [
        ("weekends 00:00-24:00 UTC", "2026-12-23", "26 00:00-28 00:00"),
        # Daylight saving time starts at midnight, so Saturday's occurrence overlaps Sunday's.
        ("weekends 00:00-24:00 America/Santiago", "2027-09-01", "04 04:00-06 03:00"),
        ("Sat,Sun 02:00-01:30 Europe/Berlin", "2027-03-24", "27 01:00-28 23:30"),
        ("weekends 00:00-23:59 UTC", "2026-12-23", "26 00:00-26 23:59"),
    ],
)
def test_adjoining_occurrences_form_one_hold(rule: str, day: str, expected: str) -> None:
    now = datetime.fromisoformat(day).replace(tzinfo=UTC)
    period = find_next_occurrence(rule, now, now)
    assert period is not None
    assert f"{period.starts_at:%d %H:%M}-{period.ends_at:%d %H:%M}" == expected
