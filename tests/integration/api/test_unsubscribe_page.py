"""The unsubscribe page behaves alike in Django, in ``UnsubscribeApp`` and in the API, with least-privilege roles."""

import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import psycopg
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine
from sqlalchemy.orm import Session

from outbox_mail import set_current_account_function
from outbox_mail.asgi import UnsubscribeApp
from outbox_mail.embedded import PostgresServer
from outbox_mail.errors import ConfigurationError
from outbox_mail.testing.waiting import wait_until
from tests.support.api_client import run_api
from tests.support.event_routes import configure, set_workers
from tests.support.handles import driver_url
from tests.support.logins import build_role_url
from tests.support.proxy import Proxy
from tests.support.unsubscribe_sites import (
    MULTIPART,
    URLENCODED,
    Response,
    insert_subscription,
    post_field,
    request_page,
    serve_asgi,
    serve_django,
)

Connection = psycopg.Connection[Any]
DJANGO_URLS = 'urlpatterns += [path("unsubscribe/", include("outbox_mail.django.urls"))]'
# An engine's own isolation level must not matter.
ENGINES = {
    "psycopg": lambda url: sa.create_engine(driver_url(url, "psycopg"), isolation_level="AUTOCOMMIT"),
    "psycopg2": lambda url: sa.create_engine(driver_url(url, "psycopg2"), isolation_level="SERIALIZABLE"),
    "async-psycopg": lambda url: create_async_engine(driver_url(url, "psycopg"), isolation_level="SERIALIZABLE"),
    "asyncpg": lambda url: create_async_engine(driver_url(url, "asyncpg"), isolation_level="AUTOCOMMIT"),
}


@dataclass
class Site:
    root: str
    proxy: Proxy
    log: Path | None
    """The log of a site that has its own process."""


@dataclass
class Link:
    url: str
    address: str
    token: UUID
    owner: Connection

    def is_unsubscribed(self) -> bool:
        query = "SELECT unsubscribed_at IS NOT NULL FROM email_subscriptions WHERE token = %s"
        return self.owner.execute(query, [self.token]).fetchone() == (True,)

    def list_events(self) -> list[tuple[str, int]]:
        query = "SELECT type, seq FROM outbox_events WHERE data ->> 'recipient' = %s ORDER BY seq"
        return self.owner.execute(query, [self.address]).fetchall()

    def click(self, content_type: str = URLENCODED) -> Response:
        return post_field(self.url, "List-Unsubscribe", "One-Click", content_type)

    def undo(self, content_type: str = URLENCODED) -> Response:
        return post_field(self.url, "undo", "1", content_type)


@pytest.fixture(scope="module")
def owner_url(postgres: PostgresServer) -> str:
    name = f"unsubscribe_{uuid4().hex}"
    postgres.create_database(name, template="migrated")
    return postgres.get_database_url(name)


@pytest.fixture(scope="module")
def owner(owner_url: str) -> Iterator[Connection]:
    with psycopg.connect(owner_url, autocommit=True) as connection:
        set_workers(connection, configure("crm", "mail.unsubscribed", "mail.resubscribed"))
        yield connection


def build_fastapi_app(engine: sa.Engine | AsyncEngine) -> FastAPI:
    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        yield
        if isinstance(engine, AsyncEngine):
            await engine.dispose()
        else:
            engine.dispose()

    app = FastAPI(lifespan=lifespan)
    app.mount("/unsubscribe", UnsubscribeApp(engine))
    return app


@pytest.fixture(scope="module", params=[*ENGINES, "django", "api"])
def site(request: pytest.FixtureRequest, owner_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("site")
    with Proxy(build_role_url("api" if request.param == "api" else "producer", owner_url)) as proxy:
        if request.param == "api":
            # It has neither tokens nor templates.
            settings = {"OUTBOX_MAIL_UNSUBSCRIBE_URL": "https://shop.example/unsubscribe/"}
            with run_api(proxy.url, folder, **settings, OUTBOX_MAIL_DATABASE_TIMEOUT_SECONDS="2") as api:
                yield Site(api.address.geturl(), proxy, api.log)
        elif request.param == "django":
            with serve_django(folder, proxy.url, urls=DJANGO_URLS) as root:
                yield Site(root, proxy, folder / "django.log")
        else:
            with serve_asgi(build_fastapi_app(ENGINES[request.param](proxy.url))) as root:
                yield Site(root, proxy, None)


def create_link(site: Site, owner: Connection, category: str = "newsletter", account: str = "") -> Link:
    address = f"reader-{uuid4().hex[:8]}@example.com"
    token = insert_subscription(owner, address, category, account)
    return Link(f"{site.root}unsubscribe/{token.hex}", address, token, owner)


@pytest.fixture
def link(site: Site, owner: Connection) -> Link:
    return create_link(site, owner)


def test_opening_the_link_changes_nothing_and_reveals_nothing(link: Link) -> None:
    page = request_page("GET", link.url)

    assert page.status == request_page("HEAD", link.url).status == 200
    assert request_page("PUT", link.url).status == 405
    assert not link.is_unsubscribed()
    assert page.text.count("<button") == 1
    assert "example.com" not in page.text
    assert page.headers["Cache-Control"] == "no-store"
    assert page.headers["Referrer-Policy"] == "no-referrer"
    assert "noindex" in page.headers["X-Robots-Tag"]
    assert "Set-Cookie" not in page.headers


@pytest.mark.parametrize("content_type", [URLENCODED, MULTIPART], ids=["urlencoded", "multipart"])
def test_one_click_unsubscribes_and_undo_resubscribes_once_each(link: Link, content_type: str) -> None:
    for _ in range(2):
        page = link.click(content_type)
        assert page.status == 200
        assert 'name="undo"' in page.text
        assert link.is_unsubscribed()
    assert 'name="undo"' in request_page("GET", link.url).text

    for _ in range(2):
        page = link.undo(content_type)
        assert page.status == 200
        assert 'name="undo"' not in page.text
        assert not link.is_unsubscribed()
    assert link.list_events() == [("mail.unsubscribed", 1), ("mail.resubscribed", 2)]


def test_any_other_post_unsubscribes(site: Site, owner: Connection) -> None:
    for body, content_type in [
        (None, None),
        ("undo=1", "text/plain"),
        ("reason=undo&undone=1", URLENCODED),
        (b"\xff\x00=%zz", f"{URLENCODED}; charset=latin-1"),
        ("List-Unsubscribe=One-Click", "multipart/form-data"),
    ]:
        link = create_link(site, owner)
        assert request_page("POST", link.url, body, content_type).status == 200, body
        assert link.is_unsubscribed(), body


def test_large_body_is_refused(link: Link) -> None:
    assert post_field(link.url, "padding", "x" * 17_000).status == 413
    assert not link.is_unsubscribed()


def test_wrong_or_altered_link_is_not_found(link: Link, site: Site) -> None:
    token = link.token.hex
    for wrong in (uuid4().hex, token.upper(), str(link.token), token[:-1], f"{token}0", f"{token}%0A", f"{token}%00"):
        for method in ("GET", "POST"):
            assert request_page(method, f"{site.root}unsubscribe/{wrong}").status == 404, wrong
    assert not link.is_unsubscribed()


def test_event_names_the_links_account_and_never_its_token(site: Site, owner: Connection) -> None:
    shared, own = create_link(site, owner), create_link(site, owner, "offers", "gym")
    set_current_account_function(lambda: "dentist")
    try:
        shared.click()
        own.click()
    finally:
        set_current_account_function(None)

    query = "SELECT account, data, e::text FROM outbox_events e WHERE data ->> 'recipient' = ANY (%s) ORDER BY id"
    events = owner.execute(query, [[shared.address, own.address]]).fetchall()
    assert [event[:2] for event in events] == [
        (None, {"recipient": shared.address, "category": "newsletter"}),
        ("gym", {"recipient": own.address, "category": "offers", "account": "gym"}),
    ]
    assert own.token.hex not in events[1][2].replace("-", "")


def test_simultaneous_clicks_emit_events_that_end_in_the_stored_choice(link: Link) -> None:
    with ThreadPoolExecutor(4) as readers:
        pages = list(readers.map(lambda press: press(), [link.click, link.click, link.undo] * 4))

    types = [type_ for type_, _ in link.list_events()]
    assert {page.status for page in pages} == {200}
    assert set(types[::2]) == {"mail.unsubscribed"}
    assert set(types[1::2]) <= {"mail.resubscribed"}
    assert link.is_unsubscribed() == (types[-1] == "mail.unsubscribed")


def test_waiting_for_a_lock_holds_up_no_other_request(link: Link, site: Site, owner_url: str) -> None:
    with ThreadPoolExecutor(1) as reader, psycopg.connect(owner_url) as application:
        application.execute("SELECT FROM email_subscriptions WHERE token = %s FOR UPDATE", [link.token])
        clicked = reader.submit(link.click)
        wait_until(lambda: link.owner.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchone())

        assert request_page("GET", f"{site.root}unsubscribe/short").status == 404
        assert not clicked.done()
    assert clicked.result().status == 200


@contextmanager
def fail_commits_of_events(owner: Connection) -> Iterator[None]:
    owner.execute(
        """CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE EXCEPTION ''refused''; END';
        CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON outbox_events INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION refuse()"""
    )
    try:
        yield
    finally:
        owner.execute("DROP FUNCTION refuse CASCADE")


def test_failed_commit_stores_no_choice_and_claims_no_success(link: Link, owner: Connection) -> None:
    with fail_commits_of_events(owner):
        assert link.click().status == 503
    assert not link.is_unsubscribed()


def test_outage_gives_503_and_logs_no_token(link: Link, site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.proxy.refuse()
    try:
        # The first request finds its connection broken, and the second cannot open one.
        pages = [link.click(), request_page("GET", link.url)]
        malformed = request_page("POST", f"{link.url}.")
    finally:
        site.proxy.heal()

    log = site.log.read_text() if site.log else caplog.text
    assert [page.status for page in pages] == [503, 503]
    assert malformed.status == 404
    assert "unsubscribe_page_unavailable" in log
    assert link.token.hex not in log
    wait_until(lambda: link.click().status == 200)


@pytest.fixture
def standalone(database_url: str) -> Iterator[str]:
    """The root URL of an ``UnsubscribeApp`` that is not mounted in a framework."""
    with ExitStack() as stack:
        engine = sa.create_engine(driver_url(database_url, "psycopg"))
        stack.callback(engine.dispose)
        yield stack.enter_context(serve_asgi(UnsubscribeApp(engine)))


def test_without_a_subscriber_a_click_emits_nothing(standalone: str, connection: Connection) -> None:
    token = insert_subscription(connection, "ada@example.com", "<b>news</b>")

    page = request_page("POST", standalone + token.hex)

    assert "no more <strong>&lt;b&gt;news&lt;/b&gt;</strong>" in page.text
    assert connection.execute("SELECT count(*) FROM outbox_events").fetchone() == (0,)


def test_endless_or_interrupted_body_changes_nothing(
    standalone: str, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = insert_subscription(connection, "ada@example.com")
    address = urlsplit(standalone)

    def post_without_end(rest: str) -> bytes:
        with socket.create_connection((address.hostname, address.port), timeout=60) as client:
            client.sendall(f"POST /{token.hex} HTTP/1.1\r\nHost: shop.example\r\n{rest}".encode())
            return client.recv(100).split()[1]

    assert post_without_end(f"Transfer-Encoding: chunked\r\n\r\n5000\r\n{'x' * 0x5000}\r\n") == b"413"
    monkeypatch.setattr("outbox_mail.operations.unsubscribe.asgi_endpoint._READ_SECONDS", 0)
    assert post_without_end("Content-Length: 6\r\n\r\nun") == b"408"
    assert connection.execute("SELECT unsubscribed_at FROM email_subscriptions").fetchall() == [(None,)]


def test_mistakes_raise_when_the_app_is_created(tmp_path: Path) -> None:
    engine = sa.create_engine("sqlite://")
    (tmp_path / "broken.html").write_text("\n{% endif %}")

    with pytest.raises(TypeError, match="engine: got Session"):
        UnsubscribeApp(Session(engine))
    with pytest.raises(ConfigurationError, match=r"template_path: cannot read .*missing\.html"):
        UnsubscribeApp(engine, template_path=tmp_path / "missing.html")
    with pytest.raises(ConfigurationError, match=r"template_path: .*broken\.html line 2"):
        UnsubscribeApp(engine, template_path=tmp_path / "broken.html")


def test_app_needs_only_the_core_dependencies() -> None:
    code = """
import sys
sys.modules.update(dict.fromkeys(["starlette", "jinja2", "psycopg", "pydantic", "greenlet", "django"]))
import sqlalchemy
from outbox_mail.asgi import UnsubscribeApp
UnsubscribeApp(sqlalchemy.create_engine("sqlite://"))"""

    subprocess.run([sys.executable, "-c", code], check=True)
