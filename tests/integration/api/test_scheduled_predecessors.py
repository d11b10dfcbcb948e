"""An HTTP client learns that an email waits for a scheduled email with the same ordering key."""

from tests.support.api_client import ApiClient

SEND_AT = "2099-03-04T05:06:07Z"


def test_response_warns_and_the_status_names_the_time(api: ApiClient) -> None:
    reminder = api.post_email(ordering_key="appointment:17", send_at=SEND_AT)
    notice = api.post_email(ordering_key="appointment:17", entity=["appointment", 17])

    [warning] = notice.json["warnings"]
    assert "2099-03-04 05:06:07 UTC" in warning
    assert "blocked_until" not in api("GET", f"/messages/{reminder.json['id']}").json
    assert api("GET", f"/messages/{notice.json['id']}").json["blocked_until"] == SEND_AT
    [summary] = api("GET", "/messages?entity=appointment:17").json["messages"]
    assert summary["blocked_until"] == SEND_AT
