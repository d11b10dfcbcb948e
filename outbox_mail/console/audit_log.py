"""The audit log page."""

from starlette.responses import Response

from outbox_mail.console.pages import PageRequest
from outbox_mail.operations.audit_log import list_audit_entries


def show_audit_log(request: PageRequest) -> Response:
    """Render the audit log, newest first."""
    chosen = {name: request.query.get(name, "").strip() for name in ("by", "action")}
    with request.console.database.connection() as connection:
        page = list_audit_entries(
            connection,
            by=chosen["by"] or None,
            action=chosen["action"] or None,
            after=request.query.get("after"),
            limit=50,
        )
    return request.render_page("journal.html", page=page, chosen=chosen)
