"""The Django app's models and system checks."""

from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import Mock, patch

from django.contrib.auth.models import User
from django.core.checks import run_checks
from django.core.management import call_command
from django.db import connection, connections
from django.test import TestCase, TransactionTestCase, override_settings

from outbox_mail import emit, enqueue
from outbox_mail.django.models import Message

from .mailers import use_outbox_backend


class ModelTests(TestCase):
    def test_makemigrations_finds_nothing_to_do(self) -> None:
        call_command("makemigrations", check=True, dry_run=True, verbosity=0)

    def test_dumpdata_and_loaddata_leave_the_outbox_alone(self) -> None:
        User.objects.create_user("ayse")
        enqueue(connection, to="ayse@example.com", template="ORDER")
        emit(connection, "order.placed", {}, entity=("order", 1))
        message = Message.objects.using("default").get()
        dump = Path(self.enterContext(TemporaryDirectory())) / "dump.json"

        for options in ([], ["--all"]):
            call_command("dumpdata", *options, output=str(dump))
            User.objects.all().delete()
            call_command("loaddata", dump, verbosity=0)

            assert User.objects.get().username == "ayse"
            assert '"model": "outbox_mail.' not in dump.read_text()
            message.refresh_from_db()
            assert message.to == ["ayse@example.com"]


class SystemCheckTests(TestCase):
    """System checks report invalid settings at startup."""

    def test_valid_settings_pass(self) -> None:
        for store in (None, "", "file:///srv/mail-files"):
            with use_outbox_backend(), override_settings(OUTBOX_MAIL_ATTACHMENT_STORE=store):
                assert run_checks() == []

    def test_unknown_database_alias(self) -> None:
        with override_settings(OUTBOX_MAIL_DATABASE="outbux"):
            assert run_checks() == []  # development settings may have another backend, and fewer databases
            with use_outbox_backend():
                assert [each.id for each in run_checks()] == ["outbox_mail.E001"]

    def test_unsupported_database_backend(self) -> None:
        with patch.object(connections["default"], "vendor", "sqlite"):
            assert run_checks() == []  # tests replace the backend
            with use_outbox_backend():
                assert [each.id for each in run_checks()] == ["outbox_mail.E002"]

    def test_router_that_skips_the_migrations(self) -> None:
        for allowed, ids in ((False, ["outbox_mail.E006"]), (None, [])):
            router = Mock(**{"allow_migrate.return_value": allowed})
            with use_outbox_backend(), override_settings(DATABASE_ROUTERS=[router]):
                assert [each.id for each in run_checks()] == ids

    def test_router_hint_names_shared_apps_only_if_they_lack_the_app(self) -> None:
        router = Mock(**{"allow_migrate.return_value": False})
        for tenancy, is_named in (
            ({}, False),
            ({"SHARED_APPS": ["shop"], "TENANT_APPS": ["outbox_mail.django"]}, True),
            ({"SHARED_APPS": ["outbox_mail.django.apps.OutboxMailConfig"]}, False),
        ):
            with use_outbox_backend(), override_settings(DATABASE_ROUTERS=[router], **tenancy):
                [error] = run_checks()
                assert ("SHARED_APPS" in error.hint) is is_named

    def test_invalid_attachment_store(self) -> None:
        for store in ("/srv/mail-files", Path("/srv/mail-files")):
            with override_settings(OUTBOX_MAIL_ATTACHMENT_STORE=store):
                assert [each.id for each in run_checks()] == ["outbox_mail.E003"]

    def test_invalid_mailer_options(self) -> None:
        for option, code in {"using": "E001", "attachment_store": "E003", "priority": "E005", "host": "E005"}.items():
            with use_outbox_backend(**{option: "wrong"}):
                assert [each.id for each in run_checks()] == [f"outbox_mail.{code}"]

    def test_invalid_encryption_key(self) -> None:
        with patch.dict("os.environ", OUTBOX_MAIL_PARAMETER_KEYS="a:short"):
            assert [each.id for each in run_checks()] == ["outbox_mail.E004"]


class TableFlushTests(TransactionTestCase):
    """Django flushes the outbox tables between tests."""

    def test_one(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SELECT (SELECT count(*) FROM email_messages), (SELECT count(*) FROM outbox_events)")
            assert cursor.fetchone() == (0, 0)
        enqueue(connection, to="ayse@example.com", template="ORDER")
        emit(connection, "order.placed", {}, entity=("order", 1))

    test_another = test_one
