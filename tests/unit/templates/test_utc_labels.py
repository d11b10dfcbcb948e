"""The words "UTC offset" introduce a local time's offset, and do not label that time as UTC."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from outbox_mail.mail.templates.data.typed_values import UtcWithDisplayZone, convert_scalar
from tests.support.memory_templates import build_templates


@pytest.mark.parametrize(
    ("suffix", "expected"),
    [
        ("(UTC offset {{ offset }})", "9:00"),
        ("UTC Offset: {{ offset }}", "9:00"),
        ("(UTC&nbsp;<b>offset</b> {{ offset }})", "9:00"),
        ("(UTC\n  offset -05:00)", "9:00"),
        ("(UTC offset +00:00)", "2:00"),
        ("(UTC)", "2:00"),
        ("UTC\n\nOffset your emissions", "2:00"),
        ("UTC\nOffset: 3 t", "2:00"),
        ("UTC offsets may apply", "2:00"),
    ],
)
def test_time_before_a_utc_offset_is_local(suffix, expected):
    at = datetime(2027, 1, 4, 14, tzinfo=UtcWithDisplayZone(ZoneInfo("America/New_York")))
    templates = build_templates({"T/body.txt": "{{ at | time }} " + suffix})

    assert templates.render("T", {"at": convert_scalar(at), "offset": "-05:00"}).text.split()[0] == expected
