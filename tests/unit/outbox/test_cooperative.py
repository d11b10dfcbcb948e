"""A periodic job lets other threads run, but keeps a quarter of the time."""

from types import SimpleNamespace

import pytest

from outbox_mail.outbox import cooperative


@pytest.mark.parametrize(("others_seconds", "expected_turns"), [(0, 100), (2, 100), (30, 10)])
def test_other_threads_get_turns_until_they_have_three_quarters_of_the_time(
    monkeypatch, others_seconds, expected_turns
):
    items, turns = [], []
    # Each item takes a second, and the other threads use ``others_seconds`` whenever they get a turn.
    clock = SimpleNamespace(
        thread_time=lambda: len(items), monotonic=lambda: len(items) + others_seconds * len(turns), sleep=turns.append
    )
    monkeypatch.setattr(cooperative, "time", clock)

    items.extend(cooperative.iterate_cooperatively(range(100)))

    assert items == list(range(100))
    assert len(turns) == expected_turns
