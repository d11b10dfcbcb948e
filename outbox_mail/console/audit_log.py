"""Who did what, when and why."""

from __future__ import annotations

from starlette.responses import Response

from outbox_mail.console.pages import Question
from outbox_mail.operations.audit_log import history


def journal(question: Question) -> Response:
    """The page, the latest first."""
    chosen = {name: question.query.get(name, "").strip() for name in ("by", "action")}
    with question.console.database.connection() as connection:
        page = history(
            connection,
            by=chosen["by"] or None,
            action=chosen["action"] or None,
            after=question.query.get("after"),
            limit=50,
        )
    return question.page("journal.html", page=page, chosen=chosen)
