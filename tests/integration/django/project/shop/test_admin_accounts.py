"""A tenant's admin shows and changes only that tenant's email."""

import re
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any
from uuid import UUID, uuid4

from django.contrib import admin
from django.contrib.auth.models import User
from django.db import connection
from django.test import TestCase, override_settings

from outbox_mail import NO_ACCOUNT, Account, enqueue
from outbox_mail.django import email_options
from outbox_mail.django.models import Message
from outbox_mail.mail.search.subject_terms import build_subject_terms
from outbox_mail.mail.search.terms import INDEXED_TERMS_SQL

MESSAGES = "/admin/outbox_mail/message/"
current_account: ContextVar[Account | None] = ContextVar("current_account")


def enqueue_email(account: Any, name: str) -> UUID:
    to = ["ayse@example.com", f"{name}@example.com"]
    return enqueue(connection, to=to, subject=f"Invoice of {name}", text="Hi", entity=("order", 1), account=account)


class BlockAccountTests(TestCase):
    """The tenant is named by a middleware's ``email_options()`` block."""

    def setUp(self) -> None:
        self.own = enqueue_email(Account("oak"), "oak")
        self.others = [enqueue_email(Account("birch"), "birch"), enqueue_email(NO_ACCOUNT, "platform")]
        self.client.force_login(User.objects.create_superuser("ops"))
        self.enterContext(self.enter_tenant())

    def enter_tenant(self) -> AbstractContextManager[Any]:
        return email_options(account=Account("oak"))

    def list_ids(self, **query: str) -> list[UUID]:
        changelist = self.client.get(MESSAGES, query).context["cl"]
        assert changelist.result_count == len(changelist.result_list)
        return [message.pk for message in changelist.result_list]

    def execute(self, sql: str, *parameters: Any) -> list[Any]:
        with connection.cursor() as cursor:
            cursor.execute(sql, parameters)
            return cursor.fetchall() if cursor.description else []

    def read_rows(self, ids: list[UUID]) -> list[Any]:
        return self.execute("SELECT m::text FROM email_messages m WHERE id = ANY (%s) ORDER BY id", ids)

    def test_only_emails_are_registered(self) -> None:
        assert [model for model in admin.site._registry if model._meta.app_label == "outbox_mail"] == [Message]

    def test_lists_searches_and_filters(self) -> None:
        self.execute(
            f"""INSERT INTO email_search SELECT id, created_at, {INDEXED_TERMS_SQL} || array_to_tsvector(%s::text[])
                FROM email_messages m""",
            build_subject_terms("Invoice"),
        )

        for query in ({}, {"status": "PENDING"}, {"account": "oak"}, {"all": ""}, {"priority__gte": "0"}):
            assert self.list_ids(**query) == [self.own], query
        for term in ("ayse@example.com", "@example.com", "order:1", "invoice", str(self.own)):
            assert self.list_ids(q=term) == [self.own], term
        for term in ("birch@example.com", "platform", *map(str, self.others)):
            assert self.list_ids(q=term) == [], term
        assert self.list_ids(account="birch") == []
        assert self.list_ids(account="birch", q="ayse@example.com") == []
        assert self.list_ids(id=str(self.others[0])) == []
        assert "birch" not in self.client.get(MESSAGES).content.decode()

    def test_feedback_filter(self) -> None:
        self.execute(
            """INSERT INTO email_feedback (provider, event_key, message_id, recipient, kind)
                SELECT 'ses', id, id, 'ayse@example.com', 'hard_bounce' FROM email_messages"""
        )

        assert self.list_ids(feedback="bounced") == [self.own]
        assert self.list_ids(feedback="bounced", q=str(self.others[0])) == []

    def test_another_email_looks_like_one_that_does_not_exist(self) -> None:
        assert "oak@example.com" in self.client.get(f"{MESSAGES}{self.own}/change/").content.decode()
        for page in ("change/", "history/", "delete/", ""):
            missing = self.client.get(f"{MESSAGES}{uuid4()}/{page}", follow=True)
            for id_ in self.others:
                response = self.client.get(f"{MESSAGES}{id_}/{page}", follow=True)
                assert response.status_code == missing.status_code, page
                assert response.request["PATH_INFO"].endswith("/admin/") or response.status_code == 403, page
                assert "@example.com" not in response.content.decode()

    def test_actions_change_and_count_only_the_tenants_email(self) -> None:
        failure = "status = 'FAILED', failed_at = now(), error_code = 'smtp_550', error_message = 'no such user'"
        pending = "status = 'PENDING', failed_at = NULL, error_code = NULL, error_message = NULL"
        for action, state in (("cancel", pending), ("requeue", failure), ("discard", failure)):
            for select_across, query in (("0", ""), ("1", ""), ("1", "?q=ayse@example.com")):
                self.execute(f"UPDATE email_messages SET {state}")
                own, others = self.read_rows([self.own]), self.read_rows(self.others)
                form = {"action": action, "select_across": select_across, "_selected_action": [self.own, *self.others]}

                page = self.client.post(MESSAGES + query, form, follow=True).content.decode()

                assert re.search(r'<li class="success">1 message \w+\.</li>', page), (action, select_across)
                assert self.read_rows([self.own]) != own
                assert self.read_rows(self.others) == others

    def test_only_the_error_of_the_tenants_own_server_is_shown(self) -> None:
        for scope, value, kind, is_shown in (
            ("all", "", "pause", False),
            ("account", "oak", "pause", False),
            ("provider", "default", "breaker", False),
            ("provider", "account/oak", "breaker", True),
        ):
            self.execute(
                """WITH hold AS (INSERT INTO outbox_holds (scope, value, kind, reason, held_by)
                    VALUES (%s, %s, %s, 'the cause', 'ops') RETURNING id)
                UPDATE email_messages SET hold_id = (SELECT id FROM hold)""",
                *(scope, value, kind),
            )

            page = self.client.get(f"{MESSAGES}{self.own}/change/").content.decode()

            assert ("the cause" in page) is is_shown, value
            assert ("Delayed by the platform" in page) is not is_shown, value
            self.execute("UPDATE email_messages SET hold_id = NULL")
            self.execute("DELETE FROM outbox_holds")


@override_settings(OUTBOX_MAIL_CURRENT_ACCOUNT="shop.test_admin_accounts:current_account.get")
class CurrentAccountTests(BlockAccountTests):
    """The tenant is named by the project's function, which overrides a block."""

    def enter_tenant(self) -> AbstractContextManager[Any]:
        self.addCleanup(current_account.reset, current_account.set(Account("oak")))
        return email_options(account=Account("birch"))

    def test_platform_sees_all_email(self) -> None:
        current_account.set(None)
        with email_options(account=NO_ACCOUNT):
            assert set(self.list_ids()) == {self.own, *self.others}

    def test_failing_function_closes_only_the_outboxs_pages(self) -> None:
        current_account.set(["oak"])
        self.client.raise_request_exception = False

        assert self.client.get(MESSAGES).status_code == 500
        assert MESSAGES not in self.client.get("/admin/").content.decode()
        assert self.client.get("/admin/auth/user/").status_code == 200
