"""Posting a subject and body instead of a template name."""

from typing import Any

from tests.support.api_client import ApiClient


def test_email_without_template_needs_explicit_permission(api: ApiClient, api_connection: Any) -> None:
    content = {"subject": "{{ a }}", "html": "<p>Hi</p>"}
    plain = {"to": "ayse@example.com", **content}

    id_ = api("POST", "/messages", plain).json["id"]

    assert api_connection.execute("SELECT parameters FROM email_messages WHERE id = %s", [id_]).fetchone() == (content,)
    for answer, status, field in (
        (api("POST", "/messages", [plain], token="of billing"), 403, "messages[0].subject"),
        (api.post_email("of billing", template="outbox_mail/plain", parameters=content), 403, "template"),
        (api.post_email("of billing", **content), 422, "subject"),
        (api("POST", "/messages", plain | {"subject": None}, token="of billing"), 422, "subject"),
    ):
        assert answer.status == status
        assert answer.json["field"] == field


def test_email_can_have_a_category(api: ApiClient, api_connection: Any) -> None:
    news = {"to": "ada@example.com", "subject": "News", "text": "News", "category": "newsletter"}
    id_ = api("POST", "/messages", news).json["id"]
    assert api_connection.execute("SELECT category FROM email_messages WHERE id = %s", [id_]).fetchone() == (
        "newsletter",
    )
    for changes in ({"category": "News"}, {"bcc": "archive@example.com"}):
        assert api("POST", "/messages", news | changes).json["field"] == "category"
