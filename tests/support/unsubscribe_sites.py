"""Applications that serve the unsubscribe page on 127.0.0.1, and a client without cookies or redirects."""

import http.client
import os
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit
from uuid import UUID

import psycopg
import uvicorn

from tests.support.command_runner import CommandRunner
from tests.support.fork_server import start_python

URLENCODED = "application/x-www-form-urlencoded"
MULTIPART = "multipart/form-data; boundary=---FormBoundaryjWmhtjORrn"

# The outbox is in a second database. The project requires a login and a CSRF token, and has no TEMPLATES.
_DJANGO_SETTINGS = """
SECRET_KEY = "not secret"
ROOT_URLCONF = "urls"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "outbox_mail.django"]
SESSION_ENGINE = "django.contrib.sessions.backends.signed_cookies"
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
]
DATABASES = {{
    "default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:", "ATOMIC_REQUESTS": True}},
    "outbox": {{
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "{name}",
        "USER": "{url.username}",
        "PASSWORD": "{url.password}",
        "HOST": "{url.hostname}",
        "PORT": {url.port},
        "ATOMIC_REQUESTS": True,
    }},
}}
OUTBOX_MAIL_DATABASE = "outbox"
LOGGING = {{
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {{"console": {{"class": "logging.StreamHandler"}}}},
    "root": {{"handlers": ["console"], "level": "INFO"}},
}}
"""
_DJANGO_URLS = "from django.urls import include, path\n\nurlpatterns = []\n"
_DJANGO_SERVER = """
import socketserver
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from django.core.wsgi import get_wsgi_application

class Server(socketserver.ThreadingMixIn, WSGIServer):
    request_queue_size = 50

WSGIRequestHandler.log_message = lambda *arguments: None
server = make_server("127.0.0.1", 0, get_wsgi_application(), Server)
print(f"http://127.0.0.1:{server.server_port}/", flush=True)
server.serve_forever()
"""


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    text: str


def request_page(method: str, url: str, body: Any = None, content_type: str | None = None) -> Response:
    parts = urlsplit(url)
    with closing(http.client.HTTPConnection(parts.netloc, timeout=60)) as client:
        client.request(method, parts.path, body, {"Content-Type": content_type} if content_type else {})
        response = client.getresponse()
        return Response(response.status, response.headers, response.read().decode())


def post_field(url: str, name: str, value: str, content_type: str = URLENCODED) -> Response:
    """Post a form with one field, in either of the encodings in RFC 8058's examples."""
    if content_type == URLENCODED:
        return request_page("POST", url, f"{name}={value}", content_type)
    boundary = content_type.partition("boundary=")[2]
    part = f'Content-Disposition: form-data; name="{name}"\r\n\r\n{value}'
    return request_page("POST", url, f"--{boundary}\r\n{part}\r\n--{boundary}--\r\n", content_type)


def insert_subscription(
    connection: psycopg.Connection[Any],
    address: str,
    category: str = "newsletter",
    account: str = "",
    *,
    is_unsubscribed: bool = False,
) -> UUID:
    """Insert a subscription, and return its token."""
    [(token,)] = connection.execute(
        """INSERT INTO email_subscriptions (address, account, category, unsubscribed_at)
            VALUES (%s, %s, %s, CASE WHEN %s THEN now() END) RETURNING token""",
        [address, account, category, is_unsubscribed],
    )
    return token


@contextmanager
def serve_asgi(app: Any) -> Iterator[str]:
    """Serve an application from a thread, and yield its root URL."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, access_log=False))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            server.should_exit = True
            thread.join()


@contextmanager
def serve_django(folder: Path, database_url: str, *, urls: str, settings: str = "") -> Iterator[str]:
    """Serve a project with these lines in its URLconf and settings, and yield its root URL. It logs to django.log."""
    url = urlsplit(database_url)
    (folder / "settings.py").write_text(_DJANGO_SETTINGS.format(url=url, name=url.path[1:]) + settings)
    (folder / "urls.py").write_text(_DJANGO_URLS + urls)
    (folder / "server.py").write_text(_DJANGO_SERVER)
    environ = CommandRunner(DJANGO_SETTINGS_MODULE="settings").build_environment()
    reader, writer = os.pipe()
    with os.fdopen(reader) as said, (folder / "django.log").open("wb") as log, Path(os.devnull).open("rb") as nothing:
        with os.fdopen(writer, "wb") as output:
            process = start_python("server.py", files=(nothing, output, log), environ=environ, folder=folder)
        with process:
            try:
                root = said.readline().strip()
                assert root, (folder / "django.log").read_text()
                yield root
            finally:
                process.terminate()
