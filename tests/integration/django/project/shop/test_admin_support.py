"""Finding an email and its delivery state in the admin. These tests run with both drivers."""

import json
import re
from typing import Any
from unittest.mock import patch
from uuid import UUID

from django.contrib.auth.models import User
from django.core.mail import send_mail
from django.db import connection
from django.test import TestCase

from outbox_mail import enqueue
from outbox_mail.mail.search.subject_terms import build_subject_terms
from outbox_mail.mail.search.terms import INDEXED_TERMS_SQL
from outbox_mail.outbox.db.qualified_names import add_schema
from outbox_mail.outbox.write.drivers import locate_schema_on

from .mailers import use_outbox_backend

MESSAGES = "/admin/outbox_mail/message/"


def execute(sql: str, *parameters: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(add_schema(sql, locate_schema_on(connection)), parameters or None)


class SupportTests(TestCase):
    def setUp(self) -> None:
        self.invoice = enqueue(
            connection,
            to=("Ayşe <b>", "Ayse@Example.com"),
            cc="ali@example.org",
            bcc=["audit@example.net", "zoe@example.net"],
            subject="Invoice <i>42</i>",
            text="The body",
            entity=("order", 42),
        )
        self.welcome = enqueue(connection, to="ada@example.com", template="WELCOME", parameters={"subject": "1234"})
        self.client.force_login(User.objects.create_superuser("ops"))

    def search(self, term: str, **filters: str) -> set[UUID]:
        return {message.id for message in self.client.get(MESSAGES, {"q": term, **filters}).context["cl"].result_list}

    def read(self, path: str = "", **query: str) -> str:
        return self.client.get(MESSAGES + path, query).content.decode()

    def test_search_finds_recipients_entities_and_ids(self) -> None:
        for term in ("AYSE@example.COM", "ayşe", "ali@example.org", "@example.net", "order:42", f" {self.invoice}"):
            assert self.search(term) == {self.invoice}, term
        for term in ("Order:42", "order 42", "#42", "42"):
            assert self.search(term) == {self.invoice}, term
        assert self.search("@example.com") == {self.invoice, self.welcome}
        for term in ("bob@example.com", "order:4", "100%", "'; --", "\\", "a" * 2000):
            assert self.search(term) == set(), term
        assert self.search("ada", status="PENDING") == {self.welcome}
        assert self.search("ada", status="SENT") == set()

    def test_account_narrows_the_list_and_the_search(self) -> None:
        id_ = enqueue(connection, to="ada@example.com", template="WELCOME", account="acme")

        assert self.search("", account="acme") == self.search("ada", account="acme") == {id_}
        for account in ("globex", "", "\0"):
            assert self.search("", account=account) == self.search("ada", account=account) == set()
        assert "?account=acme" in self.read(f"{id_}/change/")

    def test_search_finds_a_quoted_subject(self) -> None:
        execute(
            "INSERT INTO email_search VALUES (%s, now(), array_to_tsvector(%s::text[]))",
            self.invoice,
            build_subject_terms("Invoice INV-2026-0042"),
        )

        assert self.search("Re: Invoice INV-2026-0042") == {self.invoice}
        assert self.search("INV-2026-0043") == set()

    def test_a_mistyped_search_shows_an_error_and_no_rows_or_actions(self) -> None:
        for query in ({"status": "FAILD"}, {"feedback": "x"}, {"stauts": "FAILED"}, {"q": "ada@@example.com"}):
            response = self.client.get(MESSAGES, query, follow=True)

            assert not response.context["cl"].result_list, query
            assert b'<li class="error">' in response.content, query
            assert b'name="action"' not in response.content, query

    def test_search_reaches_old_email_through_the_index(self) -> None:
        execute(f"INSERT INTO email_search SELECT id, created_at, {INDEXED_TERMS_SQL} FROM email_messages m")
        execute("""INSERT INTO email_messages (id, "to", template, created_at)
            SELECT gen_random_uuid(), '{bulk@example.com}', 'NEWS', now() + '1 s' FROM generate_series(1, 5)""")

        with (
            patch("outbox_mail.operations.messages.search._SCAN_LIMIT", 2),
            patch("outbox_mail.operations.messages.search.UNINDEXED_SEARCH_LIMIT", 2),
        ):
            assert self.search("audit@example.net") == {self.invoice}
            assert "still being built" in self.read(q="audit@example.net")

    def test_a_truncated_or_timed_out_search_is_reported(self) -> None:
        assert "Narrow the search" not in self.read(q="@example.com")
        with patch("outbox_mail.django.admin.MAX_MATCHES", 1):
            assert "Narrow the search" in self.read(q="@example.com")
        with (
            patch("outbox_mail.django.admin_queries._TIMEOUT_SECONDS", 0.05),
            patch("outbox_mail.operations.messages.search.build_page_sql", return_value="SELECT pg_sleep(30)"),
        ):
            assert "timed out" in self.read(q="order:42")

    def test_search_leaves_the_settings_of_the_transaction(self) -> None:
        self.search("ada")

        with connection.cursor() as cursor:
            cursor.execute("SELECT current_setting('enable_seqscan'), current_setting('statement_timeout')")
            assert cursor.fetchone() == ("on", "0")

    def test_pages_show_recipients_and_their_delivery_state(self) -> None:
        refusal = {"zoe@example.net": {"state": "refused", "code": "suppressed"}}
        execute(
            "UPDATE email_messages SET provider_message_id = '<p1>', outcomes = %s WHERE id = %s",
            json.dumps(refusal),
            self.invoice,
        )
        execute(
            """INSERT INTO email_feedback
                    (provider, event_key, message_id, provider_message_id, recipient, kind, detail)
                VALUES ('ses', '1', %s, NULL, 'ayse@example.com', 'hard_bounce', 'No <u>such</u> user'),
                    ('ses', '2', NULL, 'p1', 'ali@example.org', 'complaint', '')""",
            self.invoice,
        )

        listed, one = self.read(), self.read(f"{self.invoice}/change/")

        for text in ("Cc: ali@example.org", "and 1 more", "Hard bounce", "Complaint", "Suppressed", "Ayşe &lt;b&gt;"):
            assert text in listed, text
        assert "Hard bounce" not in self.read(q="ada")
        assert dict(re.findall(r"<tr><td>(\S+@\S+)</td><td>.*?> ([\w ]+)</span>", one)) == {
            "ayse@example.com": "Hard bounce",
            "ali@example.org": "Complaint",
            "audit@example.net": "No feedback",
            "zoe@example.net": "Suppressed",
        }
        for text in ("Bcc: zoe@example.net", "order:42", "No &lt;u&gt;such"):
            assert text in one, text
        assert not re.search("<[biu]>", listed + one)

    def test_bounces_are_marked_and_can_be_filtered(self) -> None:
        assert "> Waiting<" in self.read()
        execute("UPDATE email_messages SET status = 'SENT', sent_at = now()")
        execute(
            """INSERT INTO email_feedback (provider, event_key, message_id, recipient, kind, received_at)
                VALUES ('ses', '1', %s, 'ayse@example.com', 'hard_bounce', clock_timestamp())""",
            self.invoice,
        )

        assert 'icon-no.svg" alt=""> Bounced<' in self.read(q="order:42")
        assert 'icon-yes.svg" alt=""> Sent<' in self.read(q="ada")
        for term in ("", "@example.com", "ayse@example.com", "order:42", str(self.invoice)):
            assert self.search(term, feedback="bounced") == {self.invoice}, term
        assert self.search(str(self.invoice), feedback="complained") == set()
        assert self.search("ada", feedback="bounced") == set()
        for filters in ({"feedback": "complained"}, {"feedback": "lost"}, {"feedback": "bounced", "status": "FAILED"}):
            assert self.search("", **filters) == set(), filters

    def test_partly_sent_email_is_listed_with_the_bounces(self) -> None:
        outcomes = {"ayse@example.com": {"state": "refused", "code": "550", "text": "Listed by Kryptonite"}}
        execute("UPDATE email_messages SET status = 'SENT', sent_at = clock_timestamp()")
        execute(
            "UPDATE email_messages SET error_code = 'some_recipients_refused', outcomes = %s::jsonb WHERE id = %s",
            json.dumps(outcomes),
            self.invoice,
        )

        for term in ("", "ayse@example.com", str(self.invoice)):
            assert self.search(term, feedback="bounced") == {self.invoice}, term
        assert "550 Listed by Kryptonite" in self.read(f"{self.invoice}/change/")

    def test_the_page_names_the_priority(self) -> None:
        assert ">Normal<" in self.read(f"{self.invoice}/change/")

    def test_the_page_explains_a_hold_while_the_email_waits(self) -> None:
        execute("""INSERT INTO outbox_holds (scope, value, kind, reason, held_by)
            VALUES ('provider', 'main', 'breaker', 'No <b>STARTTLS</b> for eve@example.com', 'system'),
                ('template', 'WELCOME', 'pause', 'Wrong prices', 'ayse')""")
        execute(
            "UPDATE email_messages SET hold_id = (SELECT id FROM outbox_holds WHERE kind = 'breaker') WHERE id = %s",
            self.invoice,
        )

        held = self.read(f"{self.invoice}/change/")

        assert "No &lt;b&gt;STARTTLS" in held
        assert "eve@example.com" not in held
        assert "Wrong prices" in self.read(f"{self.welcome}/change/")
        execute("UPDATE email_messages SET status = 'SENT', sent_at = now(), hold_id = NULL")
        assert "Wrong prices" not in self.read(f"{self.welcome}/change/")

    def test_only_subjects_that_are_not_secret_are_shown(self) -> None:
        secret = enqueue(connection, to="ada@example.com", subject="Code 5678", text="")
        execute(
            """UPDATE email_messages SET parameters = parameters || '{"$secrets": {"subject": null}}'
            WHERE id = %s""",
            secret,
        )
        with use_outbox_backend():
            send_mail("Code 9012", "Text", None, ["bob@example.com"])
        ids = self.search("")

        pages = self.read() + "".join(self.read(f"{id_}/change/") for id_ in ids)

        assert len(ids) == 4
        assert pages.count("Invoice &lt;i&gt;42") == 2
        assert not re.search(r"Code \d|>1234<|The body", pages)
        execute("UPDATE email_messages SET template = template || '_readable' WHERE template LIKE '%ready_made'")
        assert "Code 9012" in self.read()
