"""Follow the tutorials step by step and compare each command's output."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from outbox_mail.embedded import ports
from tests.support.tutorials import TutorialRunner, follow_tutorial


@pytest.fixture
def runner(tmp_path: Path) -> Iterator[TutorialRunner]:
    runner = TutorialRunner(tmp_path)
    yield runner
    runner.stop()


# The tutorial starts a dozen programs in sequence, which is slow on a busy machine.
@pytest.mark.timeout(600)
def test_email_tutorial(root: Path, redis_url: str, runner: TutorialRunner) -> None:
    page = (root / "docs/tutorial/first-outbox.md").read_text()
    # Keep doctor away from any Redis server on the default port.
    page = page.replace("OUTBOX_MAIL_RETRY", f"OUTBOX_MAIL_BROKER_URL={redis_url}\nOUTBOX_MAIL_RETRY")
    follow_tutorial(page, runner)
    assert len(runner.ids) == 4


@pytest.mark.timeout(600)
def test_event_tutorial(root: Path, runner: TutorialRunner) -> None:
    page = (root / "docs/tutorial/first-event.md").read_text()
    follow_tutorial(page.replace("8000", str(ports.pick_free_port())), runner)
    assert len(runner.ids) == 3
