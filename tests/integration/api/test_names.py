"""A name in an HTTP request stays a name."""

from typing import Any

import psycopg
import pytest

from tests.support.api_client import ApiClient


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("ada@old-job.example", '"ada@old-job.example" <ada@example.com>'),
        ("Ada\r\n\0\u202eLovelace", "Ada Lovelace <ada@example.com>"),
        ("Ada \ud83d", "Ada <ada@example.com>"),
    ],
    ids=ascii,
)
def test_any_name_is_accepted_and_adds_no_recipient(
    api: ApiClient, api_connection: psycopg.Connection[Any], name: str, stored: str
) -> None:
    answer = api.post_email(to={"name": name, "address": "ada@example.com"}, cc="", parameters={"name": name})

    assert answer.status == 202, answer.text
    [(to, cc)] = api_connection.execute('SELECT "to", cc FROM email_messages WHERE id = %s', [answer.json["id"]])
    assert to == [stored]
    assert cc == []
