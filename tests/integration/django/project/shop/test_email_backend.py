"""Email sent through Django is enqueued in the current transaction."""

import asyncio
import logging
import os
from contextlib import redirect_stderr, suppress
from io import StringIO
from logging.handlers import QueueHandler
from queue import Queue
from unittest.mock import patch

from django.contrib.auth.models import User
from django.core import mail
from django.core.checks import run_checks
from django.db import DatabaseError, connection, transaction
from django.test import TestCase, TransactionTestCase, override_settings
from django.utils.log import AdminEmailHandler

from outbox_mail import Priority
from outbox_mail.django import email_options
from outbox_mail.django.models import Message
from outbox_mail.errors import InvalidRequestError
from outbox_mail.testing.enqueued_messages import list_enqueued_messages

from .mailers import use_outbox_backend


def fetch_subjects() -> list[str]:
    return [message.parameters["subject"] for message in list_enqueued_messages(connection)]


@use_outbox_backend()
class AtomicBackendTests(TestCase):
    def test_password_reset_email_is_enqueued(self) -> None:
        User.objects.create_user("ayse", "ayse@example.com", "old")

        answer = self.client.post("/accounts/password_reset/", {"email": "ayse@example.com"})

        assert answer.status_code == 302
        (message,) = list_enqueued_messages(connection)
        assert message.to == ["ayse@example.com"]
        assert "/accounts/reset/" in message.parameters["content"]

    def test_a_silent_failure_leaves_the_transaction_usable(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE email_messages ADD CHECK (template = 'x')")

        assert mail.send_mail("S", "t", None, ["ayse@example.com"], fail_silently=True) == 0

        assert fetch_subjects() == []

    def test_fail_silently_skips_invalid_email(self) -> None:
        good = mail.EmailMessage("Good", "t", to=["ayse@example.com"])
        bad = mail.EmailMessage("Bad", "t", to=["ayse@example.com"])
        bad.template_id = "invoice"
        to_nobody = mail.EmailMessage("Nobody", "t")

        with self.assertLogs("outbox_mail", "ERROR") as logs:
            assert mail.get_connection(fail_silently=True).send_messages([good, bad, to_nobody]) == 1

        assert fetch_subjects() == ["Good"]
        [record] = logs.records
        assert record.getMessage() == "email_not_enqueued emails=1 error=InvalidRequestError field=template_id"

    def test_another_login_is_refused(self) -> None:
        with self.assertRaises(InvalidRequestError):  # noqa: PT027 - runs without pytest
            mail.send_mail("S", "t", None, ["ayse@example.com"], auth_user="shop", auth_password="secret")

        assert fetch_subjects() == []

    @override_settings(ANYMAIL={"SEND_DEFAULTS": {"template_id": 7}})
    def test_send_defaults_that_stop_all_email_are_reported_at_startup(self) -> None:
        assert [each.id for each in run_checks()] == ["outbox_mail.E005"]

    def test_other_send_defaults_pass_the_checks(self) -> None:
        defaults = {"track_opens": False, "merge_global_data": {"a": 1}, "attachments": [("a.txt", "a")], "tags": ["a"]}

        with override_settings(ANYMAIL={"SEND_DEFAULTS": defaults}):
            assert run_checks() == []

    def test_error_report_is_rolled_back_with_the_test(self) -> None:
        with transaction.atomic():
            logging.getLogger("django").error("Low stock")
            assert fetch_subjects() == ["[Django] ERROR: Low stock"]
            transaction.set_rollback(True)

        assert fetch_subjects() == []

    def test_priority_is_a_backend_argument(self) -> None:
        mail.get_connection(priority=Priority.BULK).send_messages([mail.EmailMessage(to=["ayse@example.com"])])

        assert Message.objects.get().priority == Priority.BULK

    @override_settings(OUTBOX_MAIL_OPTIONS={"entity": ("setting", 1), "sensitive": False})
    def test_the_most_specific_option_wins(self) -> None:
        message = mail.EmailMessage(to=["ayse@example.com"])
        backend = mail.get_connection(entity=("mailer", 1))

        message.send()
        with email_options(entity=("block", 1)), email_options(sensitive=True):
            backend.send_messages([message])
        backend.send_messages([message])
        message.outbox_options = {"entity": ("message", 1)}
        with email_options(entity=("block", 1)):
            backend.send_messages([message])

        with connection.cursor() as cursor:
            cursor.execute("SELECT entity_type, template FROM email_messages ORDER BY id")
            rows = cursor.fetchall()
        assert rows == [
            ("setting", "outbox_mail/ready_made_readable"),
            ("block", "outbox_mail/ready_made"),
            ("mailer", "outbox_mail/ready_made_readable"),
            ("message", "outbox_mail/ready_made_readable"),
        ]

    def test_invalid_options_are_rejected(self) -> None:
        message = mail.EmailMessage(to=["ayse@example.com"])
        for options in ({"sensitive": []}, {"category": "News"}, {"entity": 7}, {"secret": False}, ["sensitive"]):
            message.outbox_options = options
            with self.assertRaises(InvalidRequestError):  # noqa: PT027 - runs without pytest
                message.send()
            with override_settings(OUTBOX_MAIL_OPTIONS=options):
                assert [each.id for each in run_checks()] == ["outbox_mail.E005"]

        assert fetch_subjects() == []

    def test_priority_is_a_mailer_option(self) -> None:
        with use_outbox_backend(priority=Priority.HIGH):
            mail.send_mail("S", "t", None, ["ayse@example.com"], using="default")

        assert Message.objects.get().priority == Priority.HIGH


@use_outbox_backend()
class AutocommitBackendTests(TransactionTestCase):
    def test_failing_view_sends_only_admin_email(self) -> None:
        self.client.raise_request_exception = False

        assert self.client.get("/order/?fail").status_code == 500

        (subject,) = fetch_subjects()
        assert "Internal Server Error: /order/" in subject

    def test_email_commits_with_transaction_or_immediately(self) -> None:
        assert self.client.get("/order/").status_code == 200
        assert mail.send_mass_mail([("A", "t", None, ["a@example.com"]), ("B", "t", None, ["b@x.com"])]) == 2
        with transaction.atomic():
            mail.send_mail("Rolled back", "t", None, ["ayse@example.com"])
            transaction.set_rollback(True)

        assert fetch_subjects() == ["Your order", "A", "B"]

    async def test_async_view_sends_email_and_error_report(self) -> None:
        assert (await self.async_client.get("/order-async/")).status_code == 200

        assert [message.to async for message in Message.objects.order_by("id")] == [
            ["ops@example.com"],
            ["ayse@example.com"],
        ]

    def test_async_code_keeps_its_transaction_where_django_allows_one(self) -> None:
        async def send_and_roll_back() -> None:
            with transaction.atomic():
                mail.send_mail("Rolled back", "t", None, ["ayse@example.com"])
                transaction.set_rollback(True)
            connection.close()

        with patch.dict(os.environ, DJANGO_ALLOW_ASYNC_UNSAFE="1"):
            asyncio.run(send_and_roll_back())

        assert fetch_subjects() == []


@use_outbox_backend()
class ErrorReportTests(TransactionTestCase):
    """An error report is sent whatever happens to the transaction in which the error was logged."""

    def report(self) -> None:
        logging.getLogger("django").error("Low stock")

    def assert_only_the_report_is_enqueued(self) -> None:
        assert fetch_subjects() == ["[Django] ERROR: Low stock"]

    def test_transaction_that_postgresql_aborted(self) -> None:
        with transaction.atomic():
            with suppress(DatabaseError):
                connection.cursor().execute("SELECT 1 / 0")
            self.report()

        self.assert_only_the_report_is_enqueued()

    def test_transaction_that_django_marked_for_rollback(self) -> None:
        with transaction.atomic():
            transaction.set_rollback(True)
            self.report()

        self.assert_only_the_report_is_enqueued()

    def test_transaction_that_is_rolled_back_later(self) -> None:
        with transaction.atomic():
            mail.mail_admins("New order", "t")
            self.report()
            mail.send_mail("Your order", "t", None, ["ayse@example.com"])
            transaction.set_rollback(True)

        self.assert_only_the_report_is_enqueued()

    def test_atomic_request_that_fails_later(self) -> None:
        self.client.raise_request_exception = False

        with patch("shop.urls.send_mail", lambda *_: self.report()):
            self.client.get("/order/?fail")

        logged, crashed = fetch_subjects()
        assert "Low stock" in logged
        assert "Internal Server Error" in crashed

    def test_lost_connection(self) -> None:
        with suppress(DatabaseError):
            connection.cursor().execute("SELECT pg_terminate_backend(pg_backend_pid())")
        self.report()
        connection.close()

        self.assert_only_the_report_is_enqueued()

    def test_transaction_that_locks_the_outbox_does_not_wait_for_itself(self) -> None:
        with patch("outbox_mail.django.error_reports.LOCK_TIMEOUT_MILLISECONDS", 1), transaction.atomic():
            connection.cursor().execute("LOCK TABLE email_messages")
            self.report()

        self.assert_only_the_report_is_enqueued()


@use_outbox_backend()
class UnavailableDatabaseTests(TransactionTestCase):
    def setUp(self) -> None:
        connection.close()
        self.enterContext(patch.dict(connection.settings_dict, NAME="missing"))
        self.stderr = self.enterContext(redirect_stderr(StringIO()))

    def send_silently(self, *handlers: logging.Handler) -> None:
        with self.assertLogs("outbox_mail", "ERROR") as logs:
            logging.getLogger("outbox_mail").handlers.extend(handlers)
            assert mail.send_mail("S", "t", None, ["ayse@example.com"], fail_silently=True) == 0
        assert [each.getMessage() for each in logs.records] == ["email_not_enqueued emails=1 error=OperationalError"]

    async def test_failure_is_logged_in_async_code(self) -> None:
        self.send_silently()

    def test_admin_email_handler_does_not_recurse_or_raise(self) -> None:
        self.send_silently(AdminEmailHandler())

        assert self.stderr.getvalue().count("email_not_enqueued emails=1") == 1

    def test_queued_admin_email_handler_does_not_loop(self) -> None:
        records = Queue()
        self.send_silently(QueueHandler(records))

        with self.assertNoLogs("outbox_mail"), use_outbox_backend(fail_silently=True):
            AdminEmailHandler().handle(records.get_nowait())

        assert self.stderr.getvalue().count("email_not_enqueued emails=1") == 1
