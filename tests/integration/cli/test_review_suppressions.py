"""The changelog's upgrade script finds the suppressions that stored feedback does not justify."""

import re

from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.feedback.store import store_feedback

BOUNCES = [
    ("full@example.com", "5.1.1", "552 5.1.1 Recipient overquota"),
    ("spam@example.com", "HardBounce", "554 Message refused as spam"),
    ("gone@example.com", "5.1.1", "550 5.1.1 No such user"),
    ("labelled@example.com", "General", ""),
    ("masked@example.com", "HardBounce", "550 Addressee unknown"),
    ("both@example.com", "5.1.1", "552 5.1.1 Recipient overquota"),
    ("both@example.com", "5.1.1", "550 5.1.1 No such user"),
    ("complained@example.com", "5.1.1", "552 5.1.1 Recipient overquota"),
]


def test_script_lists_only_working_addresses(run, connection, database_url, root, monkeypatch, capsys):
    feedback = [
        Feedback(event_key=str(index), kind=FeedbackKind.HARD_BOUNCE, recipient=address, code=code, text=text)
        for index, (address, code, text) in enumerate(BOUNCES)
    ]
    feedback.append(Feedback(event_key="c", kind=FeedbackKind.COMPLAINT, recipient="complained@example.com"))
    store_feedback(connection, "smtp", feedback)
    page = (root / "CHANGELOG.md").read_text()
    [script] = re.findall(r"<!-- tested: review -->\n```python\n(.*?)```", page, re.DOTALL)
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", database_url)

    exec(script, {})

    listed = capsys.readouterr().out
    assert listed.split() == ["full@example.com", "spam@example.com"]
    assert run("suppressions", "remove", "-", "--reason", "reviewed", stdin=listed).code == 0
    remaining = connection.execute("SELECT split_part(address, '@', 1) FROM email_suppressions ORDER BY 1").fetchall()
    assert remaining == [("both",), ("complained",), ("gone",), ("labelled",), ("masked",)]
