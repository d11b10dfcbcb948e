"""The interfaces take their actions from one registry, and explain a refusal truthfully for both channels."""

from typing import Any

import psycopg
import pytest
from typer.main import get_command

from outbox_mail.cli.app import app
from outbox_mail.errors import NotFoundError, RefusedError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.messages.action_registry import ACTIONS, DISCARD, REQUEUE, SKIP, list_actions
from outbox_mail.operations.messages.actions import apply_action
from outbox_mail.operations.messages.selection import apply_to_selection
from outbox_mail.outbox.status import Status
from tests.support.channels import insert

Connection = psycopg.Connection[Any]


def test_each_channel_has_a_command_for_exactly_its_actions() -> None:
    root: Any = get_command(app)

    for channel, group in ((MAIL.name, root), (EVENTS.name, root.commands["events"])):
        offered = [(name, command.help) for name, command in group.commands.items() if name in ACTIONS]
        assert offered == [(action.name, action.get_help(channel)) for action in list_actions(channel)]
    assert not any("email" in action.get_help(EVENTS.name) for action in list_actions(EVENTS.name))


def test_id_from_the_other_channel_is_answered_with_the_right_command(connection: Connection) -> None:
    email, delivery = insert(connection, MAIL, Status.FAILED), insert(connection, EVENTS, Status.FAILED)

    with pytest.raises(NotFoundError, match=f"outbox-mail events requeue {delivery}"):
        apply_action(connection, REQUEUE, delivery, by="ayse", reason="r")
    with pytest.raises(NotFoundError, match=f"outbox-mail show {email}"):
        apply_action(connection, SKIP, email, by="ayse", reason="r", outbox=EVENTS)


def test_second_discard_says_that_the_message_is_already_discarded(connection: Connection) -> None:
    id_ = insert(connection, MAIL, Status.FAILED)
    apply_action(connection, DISCARD, id_, by="ayse", reason="r")

    with pytest.raises(RefusedError, match="not already discarded"):
        apply_action(connection, DISCARD, id_, by="ayse", reason="r")


def test_result_accounts_for_every_selected_message(connection: Connection) -> None:
    ids = [insert(connection, MAIL, status) for status in (Status.FAILED, Status.SENT, Status.FAILED)]

    result = apply_to_selection(
        connection, REQUEUE, ids, by="ayse", reason="r", outbox=MAIL, on_progress=lambda count, _: count < 2
    )

    assert result.done == [ids[0]]
    assert result.ineligible == [ids[1]]
    assert result.remaining == [ids[2]]
    assert result.describe() == "1 of 3 messages requeued. Only FAILED messages can be requeued."
