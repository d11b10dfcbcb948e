"""Messages in the admin."""

import re
from unittest.mock import patch
from uuid import UUID

from django.contrib.auth.models import Permission, User
from django.db import connection
from django.test import TestCase
from django.test.utils import CaptureQueriesContext

from outbox_mail import Account, cancel, enqueue

MESSAGES = "/admin/outbox_mail/message/"


class MessageAdminTests(TestCase):
    def setUp(self) -> None:
        self.failed, self.waiting = (
            enqueue(connection, to="ayse@example.com", template=name, parameters={"code": "1234"})
            for name in ("RESET", "WELCOME")
        )
        with connection.cursor() as cursor:
            cursor.execute(
                """UPDATE email_messages SET status = 'FAILED', failed_at = now(), error_code = 'smtp_550',
                    error_message = 'no such user' WHERE id = %s""",
                [self.failed],
            )
        self.client.force_login(User.objects.create_superuser("ops"))

    def statuses(self) -> dict[UUID, str]:
        with connection.cursor() as cursor:
            cursor.execute("SELECT id, status FROM email_messages")
            return dict(cursor.fetchall())

    def act(self, action: str, page: str = "") -> str:
        page = page or self.client.get(MESSAGES).content.decode()
        hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]+)"', page))
        chosen = {**hidden, "action": action, "_selected_action": [str(self.failed), str(self.waiting)]}
        return self.client.post(MESSAGES, chosen, follow=True).content.decode()

    def test_search_finds_message_and_hides_parameters(self) -> None:
        everything = self.client.get(MESSAGES).content.decode()
        assert "RESET" in everything
        assert "WELCOME" in everything
        waiting = self.client.get(MESSAGES, {"status": "PENDING"}).content.decode()
        assert "RESET" not in waiting
        assert "WELCOME" in waiting
        assert "RESET" in self.client.get(MESSAGES, {"q": str(self.failed)}).content.decode()
        assert "0 messages" in self.client.get(MESSAGES, {"q": "nobody"}).content.decode()

        one = self.client.get(f"{MESSAGES}{self.failed}/change/").content.decode()

        assert "smtp_550" in one
        assert "1234" not in one
        assert 'name="_save"' not in one

    def test_own_names_are_found_and_shown_as_they_were_typed(self) -> None:
        names = {"entity": ("order", 17), "idempotency_key": "receipt", "ordering_key": "orders"}
        id_ = enqueue(connection, to="ada@example.com", template="RECEIPT", account=Account("acme"), **names)

        found = self.client.get(MESSAGES, {"q": "order:17"}).content.decode()
        page = self.client.get(f"{MESSAGES}{id_}/change/").content.decode()

        assert str(id_) in found
        assert "order:17" in page
        assert "\x1f" not in found + page

    def test_requeue_and_cancel_actions(self) -> None:
        assert "1 of 2 messages requeued" in self.act("requeue")
        assert self.statuses() == {self.failed: "PENDING", self.waiting: "PENDING"}

        assert "2 messages cancelled" in self.act("cancel")
        assert self.statuses() == {self.failed: "FAILED", self.waiting: "FAILED"}

    def test_requeue_leaves_an_email_discarded_after_the_page_was_loaded(self) -> None:
        page = self.client.get(MESSAGES).content.decode()
        self.act("discard")

        assert "Nothing was requeued" in self.act("requeue", page)
        assert self.statuses()[self.failed] == "FAILED"

    def test_requeue_leaves_out_an_email_that_a_resend_has_replaced(self) -> None:
        self.act("discard")
        with connection.cursor() as cursor:
            cursor.execute(
                """INSERT INTO outbox_journal (channel, action, done_by, reason, message_ids)
                    VALUES ('mail', 'resend', 'ayse', 'typo', %s)""",
                [[self.failed, self.waiting]],
            )

        assert "resent to a corrected address" in self.act("requeue")
        assert self.statuses()[self.failed] == "FAILED"

    def test_email_that_the_application_cancelled_is_listed_as_cancelled_and_not_as_failed(self) -> None:
        cancel(connection, id=self.waiting)

        for search in ({}, {"q": "ayse@example.com"}):
            failed = self.client.get(MESSAGES, {"status": "FAILED", **search}).content.decode()
            cancelled = self.client.get(MESSAGES, {"status": "CANCELLED", **search}).content.decode()
            assert ("RESET" in failed, "WELCOME" in failed) == (True, False)
            assert ("RESET" in cancelled, "WELCOME" in cancelled) == (False, True)
        assert "by the application" in cancelled
        assert "Cancelled" in self.client.get(f"{MESSAGES}{self.waiting}/change/").content.decode()

    def test_cancelled_email_that_a_recipient_accepted_is_partly_sent(self) -> None:
        outcomes = '{"ayse@example.com": {"state": "accepted"}, "bob@example.com": {"state": "deferred"}}'
        with connection.cursor() as cursor:
            cursor.execute("UPDATE email_messages SET outcomes = %s WHERE id = %s", [outcomes, self.waiting])
        cancel(connection, id=self.waiting)

        assert "Partly sent" in self.client.get(MESSAGES, {"status": "CANCELLED"}).content.decode()
        assert "Partly sent" in self.client.get(f"{MESSAGES}{self.waiting}/change/").content.decode()

    def test_requeue_leaves_an_email_that_the_application_cancelled(self) -> None:
        page = self.client.get(MESSAGES).content.decode()
        cancel(connection, id=self.failed)

        assert "that the application cancelled cannot be requeued" in self.act("requeue", page)
        assert "that the application cancelled cannot be requeued" in self.act_on_all_pages("requeue")
        assert self.statuses()[self.failed] == "FAILED"

    def act_on_all_pages(self, action: str, page: str = "") -> str:
        hidden = dict(re.findall(r'name="(listed_at)" value="([^"]+)"', page))
        form = {"action": action, "index": 0, "select_across": 1, "_selected_action": [str(self.failed)], **hidden}
        return self.client.post(MESSAGES, form, follow=True).content.decode()

    def test_a_cancelled_email_is_requeued_by_its_checkbox_but_not_by_select_all(self) -> None:
        self.act("cancel")

        self.act_on_all_pages("requeue")
        assert self.statuses() == {self.failed: "PENDING", self.waiting: "FAILED"}

        self.act("requeue")
        assert self.statuses()[self.waiting] == "PENDING"

    def test_select_all_leaves_an_email_enqueued_after_the_page_was_loaded(self) -> None:
        page = self.client.get(MESSAGES).content.decode()
        later = enqueue(connection, to="ada@example.com", template="RESET", parameters={"code": "5678"})
        with connection.cursor() as cursor:
            # now() does not advance within the test's transaction.
            cursor.execute("UPDATE email_messages SET created_at = clock_timestamp() WHERE id = %s", [later])

        self.act_on_all_pages("cancel", page)

        assert self.statuses() == {self.failed: "FAILED", self.waiting: "FAILED", later: "PENDING"}

    def test_cancelling_all_warns_about_an_email_in_flight(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute(
                "UPDATE email_messages SET status = 'SENDING', claims = 1, locked_at = now() WHERE id = %s",
                [self.waiting],
            )

        with patch("outbox_mail.operations.messages.actions.WORKER_WAIT_SECONDS", 0):
            assert "1 message could not be cancelled" in self.act_on_all_pages("cancel")

    def test_cancelling_all_pending_emails_covers_one_in_flight(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute(
                "UPDATE email_messages SET status = 'SENDING', claims = 1, locked_at = now() WHERE id = %s",
                [self.waiting],
            )
        form = {"action": "cancel", "index": 0, "select_across": 1, "_selected_action": [str(self.waiting)]}

        for query in ("status=PENDING", "status=PENDING&q=ayse@example.com"):
            with patch("outbox_mail.operations.messages.actions.WORKER_WAIT_SECONDS", 0):
                page = self.client.post(f"{MESSAGES}?{query}", form, follow=True).content.decode()

            assert "1 message could not be cancelled" in page

    def test_cancel_warns_about_failed_matches(self) -> None:
        page = self.act_on_all_pages("cancel")

        assert "1 message had already failed, and can still be requeued" in page
        assert 'class="warning"' in page
        assert "Use discard" in self.act("cancel")

    def test_select_all_covers_every_batch(self) -> None:
        with patch("outbox_mail.operations.messages.eligibility._BATCH_SIZE", 1):
            assert 'class="warning"' not in self.act_on_all_pages("requeue")
            assert self.statuses()[self.failed] == "PENDING"
            assert 'class="warning"' not in self.act_on_all_pages("cancel")
            assert "PENDING" not in self.statuses().values()

    def cancel_all_matches(self, count: int) -> str:
        with connection.cursor() as cursor:
            cursor.execute(
                """INSERT INTO email_messages (id, "to", template, entity_type, entity_id)
                SELECT gen_random_uuid(), '{bob@example.org}', 'NEWS', 'campaign', '7' FROM generate_series(1, %s)""",
                [count],
            )
        form = {"action": "cancel", "index": 0, "select_across": 1, "_selected_action": [str(self.failed)]}
        return self.client.post(f"{MESSAGES}?q=campaign:7", form, follow=True).content.decode()

    def test_select_all_covers_the_matches_that_are_not_listed(self) -> None:
        page = self.cancel_all_matches(1100)

        assert "1,100 messages cancelled" in page
        assert [id_ for id_, status in self.statuses().items() if status == "PENDING"] == [self.waiting]

    def test_select_all_changes_nothing_if_there_are_too_many_matches(self) -> None:
        with patch("outbox_mail.django.admin._MAX_SELECTED", 2):
            page = self.cancel_all_matches(3)

        assert "Nothing was changed" in page
        assert list(self.statuses().values()).count("PENDING") == 4

    def test_an_unknown_status_matches_nothing(self) -> None:
        assert "WELCOME" not in self.client.get(MESSAGES, {"status": "failed"}).content.decode()

    def test_changelist_avoids_full_table_scan(self) -> None:
        with CaptureQueriesContext(connection) as asked:
            self.client.get(MESSAGES, {"status": "PENDING"})
        counting = next(
            query["sql"] for query in asked if "COUNT(" in query["sql"] and "email_messages" in query["sql"]
        )
        with connection.cursor() as cursor:
            # The planner would not choose an index for such a small table.
            cursor.execute("SET LOCAL enable_seqscan = off")
            cursor.execute(f"EXPLAIN {counting}")
            plan = str(cursor.fetchall())

        assert "Limit" in plan
        assert "email_messages_due" in plan

    def test_view_permission_does_not_allow_actions(self) -> None:
        support = User.objects.create_user("support", is_staff=True)
        support.user_permissions.add(Permission.objects.get(codename="view_message"))
        self.client.force_login(support)

        assert "WELCOME" in self.act("cancel")
        assert "smtp_550" in self.act("discard")

        assert self.statuses()[self.waiting] == "PENDING"

        support.user_permissions.add(Permission.objects.get(codename="change_message"))
        assert "1 of 2 messages discarded" in self.act("discard")
