"""The effect of Django's commands, and of tools that are built on them, on the outbox tables."""

from contextlib import redirect_stdout
from io import StringIO
from unittest.mock import patch

from django.apps import apps
from django.contrib.auth.models import User
from django.contrib.contenttypes.models import ContentType
from django.core.management import call_command
from django.db import connection
from django.db.migrations.executor import MigrationExecutor
from django.db.models.signals import pre_migrate
from django.test import TestCase, TransactionTestCase

from outbox_mail import cancel, emit, enqueue
from outbox_mail.alembic import TABLES
from outbox_mail.errors import MigrationError
from outbox_mail.operations.schema.version import LATEST_VERSION
from outbox_mail.outbox.db.schema_location import probed_schemas

KEPT_BY_FLUSH = {
    "outbox_alembic_version",
    "outbox_turns",
    "outbox_processes",
    "outbox_relay_state",
    "outbox_oauth_tokens",
    "email_files_to_remove",
    "email_template_versions",
    "email_template_files",
    "email_template_activations",
    "email_sent_templates",
    "email_sent_template_files",
}


def execute(sql: str) -> list[tuple[object, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall() if cursor.description else []


def list_missing_tables() -> set[str]:
    return set(TABLES) - {
        name for (name,) in execute("SELECT tablename FROM pg_tables WHERE schemaname = 'outbox_mail'")
    }


def migrate(*arguments: str, **options: object) -> str:
    with redirect_stdout(StringIO()) as output:
        call_command("migrate", *arguments, **options)
    return output.getvalue()


def return_to_revision_0015() -> None:
    migrate("outbox_mail", "0016")
    execute("DROP FUNCTION outbox_cancel_emails; UPDATE outbox_alembic_version SET version_num = '0015'")
    execute("DROP TABLE email_outbox_files")
    execute("ALTER TABLE outbox_events DROP required_entities, DROP replaced_types, DROP retried_types")
    execute("DROP INDEX outbox_event_deliveries_unsent, outbox_event_deliveries_unreplaced")
    execute("ALTER TABLE outbox_event_deliveries DROP is_replacing")
    execute("ALTER TABLE outbox_event_deliveries_archive DROP is_replacing")


class ContentTypeTests(TestCase):
    def test_models_that_exist_only_for_flush_take_no_content_type_ids(self) -> None:
        """Fixtures contain these ids, so further content types would break those of later apps."""
        ContentType.objects.filter(app_label="outbox_mail").delete()
        self.addCleanup(ContentType.objects.clear_cache)

        migrate()

        models = ContentType.objects.filter(app_label="outbox_mail").values_list("model", flat=True)
        assert set(models) == {"message", "attempt", "event", "eventdelivery", "eventattempt", "inboxentry"}


class FlushTests(TransactionTestCase):
    def test_every_table_is_flushed_or_deliberately_kept(self) -> None:
        flushed = connection.introspection.django_table_names(only_existing=True)

        assert {name for name in TABLES if f'"outbox_mail"."{name}"' not in flushed} == KEPT_BY_FLUSH

    def test_flush_removes_addresses(self) -> None:
        execute("INSERT INTO email_search VALUES (gen_random_uuid(), now(), '{ayse@example.com}')")
        execute("INSERT INTO email_suppressions VALUES ('ayse@example.com', 'complaint', 'test')")

        call_command("flush", interactive=False)

        assert execute("SELECT 1 FROM email_search UNION SELECT 1 FROM email_suppressions") == []
        assert len(execute("SELECT version_num FROM outbox_alembic_version")) == 1

    def test_flush_restarts_an_entitys_sequence(self) -> None:
        emit(connection, "order.placed", {}, entity=("order", 1))

        call_command("flush", interactive=False)

        emit(connection, "order.placed", {}, entity=("order", 1))
        assert execute("SELECT seq FROM outbox_events") == [(1,)]

    def test_every_model_can_be_queried(self) -> None:
        for model in apps.get_app_config("outbox_mail").get_models():
            assert list(model.objects.all()) == []


class MissingTableTests(TestCase):
    def test_migration_test_gets_the_tables_back(self) -> None:
        """Do as django-test-migrations does, which also mutes the migration signals."""
        execute(f"DROP TABLE {', '.join(connection.introspection.django_table_names(only_existing=True))} CASCADE")
        execute("TRUNCATE django_migrations")
        executor = MigrationExecutor(connection)

        with patch.object(pre_migrate, "receivers", []), redirect_stdout(StringIO()) as output:
            executor.migrate(executor.loader.graph.leaf_nodes())

        assert "email_messages" in output.getvalue()
        assert list_missing_tables() == set()
        enqueue(connection, to="ayse@example.com", template="ORDER")

    def test_migrate_recreates_a_table_and_keeps_the_others(self) -> None:
        execute("DROP TABLE email_suppressions")
        execute("INSERT INTO email_files_to_remove VALUES ('file:///srv/a')")

        call_command("migrate", stdout=(output := StringIO()))

        assert list_missing_tables() == set()
        assert "email_suppressions" in output.getvalue()
        assert execute("SELECT storage_ref FROM email_files_to_remove") == [("file:///srv/a",)]

    def test_recreated_table_is_reported_at_any_verbosity(self) -> None:
        execute("DROP TABLE email_suppressions")

        assert "email_suppressions" in migrate(verbosity=0)

    def test_name_clash_stops_only_the_migration_that_needs_the_name(self) -> None:
        return_to_revision_0015()
        execute("CREATE TABLE outbox_mail.email_outbox_files (id int, content bytea)")
        execute("CREATE SCHEMA shop; SET LOCAL search_path = shop, public")
        advice = "ALTER TABLE outbox_mail.email_outbox_files RENAME"

        migrate("outbox_mail", "0019")
        with self.assertRaisesMessage(MigrationError, advice):
            migrate()

    def test_faked_migrations_create_no_table(self) -> None:
        execute(f"DROP TABLE {', '.join(TABLES)}")
        execute("DELETE FROM django_migrations WHERE app = 'outbox_mail'")
        migrate("outbox_mail", "0016", fake=True)

        output = migrate()

        assert list_missing_tables() == TABLES
        assert "outbox-mail migrate" in output

    def test_outbox_in_another_schema_gets_no_second_set(self) -> None:
        migrate("outbox_mail", "0016")
        execute("ALTER SCHEMA outbox_mail RENAME TO mail")
        self.addCleanup(probed_schemas.clear)

        migrate()

        assert list_missing_tables() == TABLES
        id_ = enqueue(connection, to="ayse@example.com", template="ORDER")
        assert apps.get_model("outbox_mail", "Message").objects.get().id == id_

    def test_applications_table_may_have_one_of_our_names(self) -> None:
        execute("CREATE TABLE public.outbox_events (note text)")

        assert "outbox_mail: " not in migrate()
        emit(connection, "order.placed", {}, entity=("order", 1))

        assert execute("SELECT count(*) FROM outbox_mail.outbox_events") == [(1,)]

    def test_probe_is_not_counted_as_a_query(self) -> None:
        probed_schemas.clear()

        with self.assertNumQueries(1):
            enqueue(connection, to="ayse@example.com", template="ORDER")

    def test_unapplying_the_migrations_creates_no_table(self) -> None:
        execute("DROP TABLE email_suppressions")

        call_command("migrate", "outbox_mail", "zero", fake=True, verbosity=0)

        assert list_missing_tables() == {"email_suppressions"}

    def test_table_is_recreated_in_the_schema_of_the_others(self) -> None:
        execute("DROP TABLE email_search; CREATE SCHEMA shop; SET LOCAL search_path = shop, public")

        migrate()

        assert execute("SELECT schemaname FROM pg_tables WHERE tablename = 'email_search'") == [("outbox_mail",)]
        assert execute("SHOW search_path") == [("shop, public",)]

    def test_migrate_accepts_a_newer_schema(self) -> None:
        execute("UPDATE outbox_alembic_version SET version_num = '9999'")
        execute("INSERT INTO django_migrations (app, name, applied) VALUES ('outbox_mail', '9999_future', now())")

        call_command("migrate", stdout=(output := StringIO()))

        assert "9999" in output.getvalue()
        assert execute("SELECT version_num FROM outbox_alembic_version") == [("9999",)]

    def test_migrate_recreates_the_cancel_function(self) -> None:
        id_ = enqueue(connection, to="ayse@example.com", template="ORDER")
        execute("DROP FUNCTION outbox_cancel_emails")

        assert "--roles" in migrate(verbosity=0)
        assert cancel(connection, id=id_).cancelled == [id_]

    def test_migrate_recreates_the_trigger_function(self) -> None:
        execute("DROP FUNCTION outbox_sync_capture")

        assert "--roles" in migrate(verbosity=0)
        assert execute("SELECT to_regproc('outbox_sync_capture') IS NOT NULL") == [(True,)]

    def test_migrate_stops_at_plain_account_ids(self) -> None:
        migrate("outbox_mail", "0028")
        execute("DROP FUNCTION outbox_refuse_plain_id CASCADE; UPDATE outbox_alembic_version SET version_num = '0026'")
        enqueue(connection, to="ayse@example.com", template="ORDER", idempotency_key="k")
        execute("UPDATE email_messages SET account = 'acme'")

        with self.assertRaisesMessage(MigrationError, "outbox-mail migrate --yes"):
            migrate()

        assert execute("SELECT idempotency_key FROM email_messages") == [("k",)]

    def test_migrate_keeps_an_existing_cancel_function(self) -> None:
        execute("ALTER FUNCTION outbox_cancel_emails SECURITY DEFINER")
        migrate("outbox_mail", "0016")

        migrate()

        assert execute("SELECT prosecdef FROM pg_proc WHERE proname = 'outbox_cancel_emails'") == [(True,)]

    def test_cancel_function_is_created_in_the_schema_of_the_tables(self) -> None:
        return_to_revision_0015()
        execute("CREATE SCHEMA shop; SET LOCAL search_path = shop, public")

        migrate()

        schemas = execute("SELECT pronamespace::regnamespace::text FROM pg_proc WHERE proname = 'outbox_cancel_emails'")
        assert schemas == [("outbox_mail",)]
        assert execute("SELECT version_num FROM outbox_mail.outbox_alembic_version") == [(LATEST_VERSION,)]

    def test_event_can_require_and_replace_after_the_upgrade_from_0_4_0(self) -> None:
        return_to_revision_0015()
        migrate()

        emit(connection, "order.changed", {}, entity=("order", 1), requires=[("sku", 7)], replaces=["order.placed"])

        assert execute("SELECT required_entities, replaced_types FROM outbox_events") == [(["sku:7"], ["order.placed"])]

    def test_table_is_recreated_during_the_upgrade_from_0_4_0(self) -> None:
        return_to_revision_0015()
        execute("DROP TABLE email_suppressions")

        migrate()

        assert list_missing_tables() == set()

    def test_admin_explains_missing_tables(self) -> None:
        execute("DROP TABLE email_messages CASCADE")
        self.client.force_login(User.objects.create_superuser("ops"))

        self.assertContains(self.client.get("/admin/outbox_mail/message/"), "manage.py migrate")
