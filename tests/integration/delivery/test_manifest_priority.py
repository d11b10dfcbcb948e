"""A worker reports a template whose priority the application did not apply."""

import pytest

from outbox_mail.manifests import Manifests
from tests.support.fixtures.delivery import DeliveryHarness


def test_unapplied_priority_is_logged_once(harness: DeliveryHarness, caplog: pytest.LogCaptureFixture) -> None:
    folder = harness.folder / "URGENT"
    folder.mkdir()
    (folder / "subject.txt").write_text("Your code")
    (folder / "body.txt").write_text("123456")
    (folder / "template.toml").write_text('priority = "high"')

    harness.deliver(
        harness.enqueue(),
        harness.enqueue(template="URGENT", manifests=Manifests(harness.folder)),
        harness.enqueue(template="URGENT", priority="bulk"),
    )
    assert "template_priority_not_applied" not in caplog.messages

    harness.deliver(harness.enqueue(template="URGENT"), harness.enqueue(template="URGENT"))
    (record,) = (record for record in caplog.records if record.message == "template_priority_not_applied")
    assert vars(record)["template"] == "URGENT"
