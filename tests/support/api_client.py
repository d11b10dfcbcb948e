"""Run ``outbox-mail api`` and validate every response against its OpenAPI document."""

import http.client
import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import jsonschema_rs

from outbox_mail.api.openapi import build_openapi_document
from tests.support.command_runner import CommandRunner
from tests.support.fork_server import start_python


class ApiResponse(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


class ApiClient:
    """An HTTP client for a running API server. Uses the ``shop`` token by default."""

    def __init__(self, url: str, log: Path, process: Any = None) -> None:
        self.address, self.log, self.process = urlsplit(url), log, process

    def __call__(
        self, method: str, path: str, body: Any = None, *, token: str | None = "of shop", **headers: str
    ) -> ApiResponse:
        client = http.client.HTTPConnection(str(self.address.hostname), self.address.port, timeout=60)
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        if token is not None:
            given = {"Authorization": f"Bearer {token}"} | given
        if body is not None:
            given = {"Content-Type": "application/json"} | given
        try:
            client.request(
                method, path, body if body is None or isinstance(body, bytes | Iterator) else json.dumps(body), given
            )
            response = client.getresponse()
            answer = ApiResponse(response.status, response.headers, response.read().decode())
        finally:
            client.close()
        assert_matches_openapi(method, path, answer)
        return answer

    def post_email(self, token: str = "of shop", /, **fields: Any) -> ApiResponse:
        """Post a valid email with ``fields`` overridden. A value of None omits the field."""
        good = {"to": "ayse@example.com", "template": "HELLO", "parameters": {"name": "Ayşe"}} | fields
        given = {name: value for name, value in good.items() if value is not None}
        return self("POST", "/messages", given, token=token)


def assert_matches_openapi(method: str, path: str, answer: ApiResponse) -> None:
    told = build_openapi_document()
    path = urlsplit(path).path
    if path != "/messages/cancel":
        path = re.sub("^/(messages|events)/.*", r"/\1/{id}", path)
    path = re.sub("^/feedback/.*", "/feedback/{provider}", path)
    if path not in told["paths"] or method.lower() not in told["paths"][path]:
        return
    described = told["paths"][path][method.lower()]["responses"][str(answer.status)]
    for kind, content in described.get("content", {}).items():
        assert answer.headers["Content-Type"] == kind
        schema = content["schema"] | {"components": told["components"]}
        jsonschema_rs.validate(schema, answer.json)


@contextmanager
def run_api(database_url: str, folder: Path, *arguments: str, **settings: str) -> Iterator[ApiClient]:
    environ = CommandRunner(OUTBOX_MAIL_DATABASE_URL=database_url, OUTBOX_MAIL_TEMPLATES=str(folder / "templates"))
    reader, writer = os.pipe()
    log = folder / f"{len(list(folder.iterdir()))}.log"
    with os.fdopen(reader) as said, log.open("wb") as errors, Path(os.devnull).open("rb") as nothing:
        with os.fdopen(writer, "wb") as output:
            command, files = ("-m", "outbox_mail.api", "--port=0", *arguments), (nothing, output, errors)
            process = start_python(*command, files=files, environ=environ.build_environment(**settings), folder=folder)
        with process:
            try:
                yield ApiClient(said.readline().strip(), log, process)
            finally:
                process.terminate()
