from datetime import UTC, datetime, timedelta

import pytest
from clinic import app
from fastapi.testclient import TestClient

MORNING = datetime.now(UTC).replace(hour=10, minute=0) + timedelta(days=7)
AFTERNOON = MORNING.replace(hour=15)
DAY = timedelta(days=1)


@pytest.fixture
def client(outbox_database_url, monkeypatch):
    monkeypatch.setenv("OUTBOX_MAIL_DATABASE_URL", outbox_database_url)
    with TestClient(app) as client:
        yield client


def book(client):
    response = client.post("/appointments", json={"email": "ayse@example.com", "starts_at": MORNING.isoformat()})
    return f"/appointments/{response.json()['id']}"


def test_the_reminder_is_sent_a_day_before(client, outbox_delivers):
    appointment = book(client)
    assert outbox_delivers() == []
    assert client.get(appointment).json()["reminder"] == "scheduled"

    [reminder] = outbox_delivers(at=MORNING - DAY)
    assert "10:00" in reminder.text
    assert client.get(appointment).json()["reminder"] == "sent"


def test_a_delayed_reminder_is_not_sent_after_the_appointment(client, outbox_delivers):
    book(client)

    with pytest.raises(AssertionError, match="expired"):
        outbox_delivers(at=AFTERNOON)


def test_a_past_appointment_has_no_reminder(client, outbox):
    client.patch(book(client), json={"starts_at": (MORNING - 9 * DAY).isoformat()})

    assert outbox.mails == []


def test_moving_an_appointment_moves_its_reminder(client, outbox_delivers):
    client.patch(book(client), json={"starts_at": AFTERNOON.isoformat()})

    assert outbox_delivers(at=MORNING - DAY) == []
    [reminder] = outbox_delivers(at=AFTERNOON - DAY)
    assert "3:00" in reminder.text


def test_cancelling_an_appointment_cancels_its_reminder(client, outbox):
    appointment = book(client)
    client.delete(appointment)

    assert outbox.mails == []
    assert client.get(appointment).json()["reminder"] == "cancelled"
