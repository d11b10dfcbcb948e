"""The guide's snippets send an email whose link leads to a working page, and its template replaces that page."""

import re
from collections.abc import Iterator
from contextlib import closing
from email import message_from_bytes, policy
from email.message import EmailMessage
from pathlib import Path
from textwrap import indent
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import Session

from outbox_mail import get_unsubscribed_categories
from outbox_mail.asgi import UnsubscribeApp
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import load_settings
from outbox_mail.testing.sink import Sink
from tests.support.api_client import run_api
from tests.support.command_runner import CommandRunner
from tests.support.guides import GUIDES
from tests.support.handles import driver_url
from tests.support.logins import build_role_url
from tests.support.unsubscribe_sites import insert_subscription, post_field, request_page, serve_asgi, serve_django

Connection = psycopg.Connection[Any]
GUIDE = (GUIDES / "let-people-unsubscribe.md").read_text()
SNIPPETS = dict(re.findall(r"<!-- tested: (\S+) -->\n```\S+\n(.*?)```", GUIDE, re.DOTALL))
[LINK_TEMPLATE] = re.findall(r"```html\+jinja\n(<a .*?)```", GUIDE, re.DOTALL)
PUBLIC_URL = "https://shop.example/unsubscribe/"
AYSE = "ayse@example.com"

DJANGO_SETTINGS = """
DATABASES["default"] = DATABASES.pop("outbox")
OUTBOX_MAIL_DATABASE = "default"
MAILERS = {"default": {"BACKEND": "outbox_mail.django.EmailBackend"}}
DEFAULT_FROM_EMAIL = "shop@example.com"
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": ["pages"]}]
"""
DJANGO_VIEW = f"""
from types import SimpleNamespace
from django.contrib.auth.decorators import login_not_required
from django.core.mail import EmailMessage
from django.http import HttpResponse
from django.template.loader import render_to_string

@login_not_required
def send(request, reader=SimpleNamespace(email="{AYSE}")):
{indent(SNIPPETS["django-send"], "    ")}
    return HttpResponse()

urlpatterns += [path("send", send)]
"""


@pytest.fixture
def engine(database_url: str) -> Iterator[sa.Engine]:
    engine = sa.create_engine(driver_url(build_role_url("producer", database_url), "psycopg"))
    yield engine
    engine.dispose()


def write_file(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def deliver_newsletter(connection: Connection, database_url: str, templates: Path) -> EmailMessage:
    [(id_,)] = connection.execute("SELECT id FROM email_messages")
    with Sink() as sink:
        settings = load_settings(
            database_url=build_role_url("worker", database_url),
            provider_url=sink.url,
            default_sender="shop@example.com",
            templates=(str(templates),),
            unsubscribe_url=PUBLIC_URL,
        )
        delivery = build_email_delivery(settings, Signals(), process="worker")
        with closing(delivery.database), closing(delivery.dispatch):
            delivery.deliver(id_)
    [accepted] = sink.accepted
    return message_from_bytes(accepted.data, policy=policy.default)


def click_in_mail_client(email: EmailMessage, root: str) -> str:
    """Make the POST of RFC 8058 to the site at ``root``, and return the link's URL there."""
    link = email["List-Unsubscribe"].strip("<> ")
    assert link.startswith(PUBLIC_URL)
    assert link in email.get_body(("html", "plain")).get_content()
    url = root + urlsplit(link).path[1:]
    assert post_field(url, *email["List-Unsubscribe-Post"].split("=")).status == 200
    return url


def assert_guides_template_is_used(url: str) -> None:
    page = request_page("POST", url)
    assert "<p>You will get no more newsletter email.</p>" in page.text
    assert page.headers["Referrer-Policy"] == "no-referrer"
    assert "<button>Unsubscribe from newsletter</button>" in post_field(url, "undo", "1").text


@pytest.mark.parametrize("framework", ["django", "fastapi"])
def test_guide_needs_at_most_ten_lines(framework: str) -> None:
    lines = [line for name, code in SNIPPETS.items() if name.startswith(framework) for line in code.splitlines()]

    assert 0 < sum(bool(line) and not line.startswith("#") for line in lines) <= 10


def test_django(connection: Connection, database_url: str, tmp_path: Path, hello: Path) -> None:
    write_file(tmp_path / "pages/news.txt", "Unsubscribe: {{ unsubscribe_url }}")
    write_file(tmp_path / "pages/outbox_mail/unsubscribe.html", SNIPPETS["page"])
    project = {"settings": DJANGO_SETTINGS + SNIPPETS["django-settings"], "urls": SNIPPETS["django-urls"] + DJANGO_VIEW}

    with serve_django(tmp_path, build_role_url("producer", database_url), **project) as root:
        assert request_page("GET", f"{root}send").status == 200, (tmp_path / "django.log").read_text()
        url = click_in_mail_client(deliver_newsletter(connection, database_url, hello), root)

        assert get_unsubscribed_categories(connection, AYSE) == {"newsletter"}
        assert_guides_template_is_used(url)


def test_fastapi(connection: Connection, database_url: str, engine: sa.Engine, hello: Path) -> None:
    write_file(hello / "NEWSLETTER/subject.txt", "March news")
    write_file(hello / "NEWSLETTER/body.html", LINK_TEMPLATE)
    shop: dict[str, Any] = {"app": FastAPI(), "engine": engine}
    exec(SNIPPETS["fastapi"], shop)

    with Session(engine) as session, session.begin():
        shop["send_newsletter"](session, SimpleNamespace(email=AYSE))
    with serve_asgi(shop["app"]) as root:
        click_in_mail_client(deliver_newsletter(connection, database_url, hello), root)

    assert get_unsubscribed_categories(connection, AYSE) == {"newsletter"}


def test_jinja_page_can_extend_a_layout(connection: Connection, engine: sa.Engine, tmp_path: Path) -> None:
    write_file(tmp_path / "base.html", "{% block page %}{% endblock %} {{ account }}")
    page = '{% extends "base.html" %}{% block page %}' + SNIPPETS["page"] + "{% endblock %}"
    token = insert_subscription(connection, AYSE, account="<gym>")

    with serve_asgi(UnsubscribeApp(engine, template_path=write_file(tmp_path / "page.html", page))) as root:
        assert_guides_template_is_used(root + token.hex)
        assert request_page("GET", root + token.hex).text.endswith(" &lt;gym&gt;")


def test_api_takes_the_page_as_an_option(connection: Connection, database_url: str, tmp_path: Path) -> None:
    token = insert_subscription(connection, AYSE)
    option = f"--unsubscribe-template={tmp_path / 'page.html'}"
    settings = {"OUTBOX_MAIL_UNSUBSCRIBE_URL": PUBLIC_URL}

    refused = CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url, **settings)("api", "--port=0", option)
    assert refused.code == 2
    assert "--unsubscribe-template: cannot read" in refused.err

    write_file(tmp_path / "page.html", SNIPPETS["page"])
    with run_api(build_role_url("api", database_url), tmp_path, option, **settings) as api:
        assert_guides_template_is_used(f"{api.address.geturl()}unsubscribe/{token.hex}")
        assert api.post_email().status == 401
