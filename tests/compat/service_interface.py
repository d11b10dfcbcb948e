"""Prints the commands, routes, JSON keys and task names of whichever version of the package is on the import path.

Standard input is a JSON object with the URL of an empty ``database``, of a ``broker``, and an empty ``folder``.
Features that the version lacks are skipped.
"""

import inspect
import io
import json
import os
import re
import runpy
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from contextvars import copy_context
from enum import EnumType
from pathlib import Path
from typing import Any, get_args, get_type_hints
from unittest.mock import patch

import psycopg
import typer
from starlette.testclient import TestClient

import outbox_mail
from outbox_mail.cli.app import app

ADDRESS = "ayse@example.com"
FILES = {
    "templates/HELLO/subject.txt": "Hello",
    "templates/HELLO/body.txt": "Hello",
    "templates/BROKEN/subject.txt": "Hello",
    "templates/BROKEN/body.txt": "{% if %}",
    "destinations.toml": '[destinations.erp]\npython = "erp:receive"\nevents = ["order.*"]',
    "api.toml": '[destinations.crm]\nurl = "https://crm.example/"\ncall = "erp:call"\nevents = ["order.*"]',
    "addresses.csv": "address\nben@example.com\n",
    "erp.py": """
from outbox_mail.errors import EventRefusedError
from outbox_mail.events import consumer

@consumer("erp", database="OUTBOX_MAIL_DATABASE_URL")
def receive(event, connection):
    if event.type == "order.invalid":
        raise EventRefusedError("invalid")

def call(event, client):
    return client.post("orders", json=event.data).json().get("id", "7001")
""",
}
BOUNCE = """\
To: bounces+{sent.hex}@example.com
Content-Type: multipart/report; report-type=delivery-status; boundary=part

--part
Content-Type: message/delivery-status

Reporting-MTA: dns; mail.example.com

Final-Recipient: rfc822; copy@example.com
Action: failed
Status: 5.1.1

--part--
"""
FEEDBACK_SECRET = "secret-of-the-webhook"
# These commands run in order. --reason and --yes are added where a command accepts them.
SCENARIO = """
migrate --check
pause template HELLO
events pause destination erp
suppressions add other@example.com
suppressions import addresses.csv
suppressions list
suppressions remove other@example.com
suppressions remove --search @example.com --dry-run
status
events status
events routes
list
show {sent} --parameters
show {failed}
read {sent}
download {sent}
resend {sent}
providers
doctor
health
preview HELLO
send-test HELLO --to {address}
send-test HELLO --to {address} --enqueue
cancel {scheduled}
requeue --template HELLO --error-code cancelled --dry-run
requeue {scheduled} {sent}
retry {retrying}
discard {failed}
encrypt
events list
events show {event} --data
events check
events discard --entity order:2
events skip --entity order:3
events requeue --entity order:4
events cancel --entity order:4
events replay erp
events forget order:1
events resume destination erp
resume template HELLO
templates check
templates push templates --name HELLO
templates list
templates history HELLO
templates activate HELLO 1
history
person {address}
erase {failed}
person copy@example.com --erase
"""
CLI = typer.main.get_command(app)
interface: defaultdict[str, set[str]] = defaultdict(set)


def list_choices(annotation: Any) -> Iterator[str]:
    if isinstance(annotation, EnumType):
        yield from (member.value for member in annotation)
    for argument in get_args(annotation):
        yield from list_choices(argument)


def read_annotations(function: Any) -> dict[str, Any]:
    """Return the annotations as Typer reads them. Since Python 3.14, those that a decorator adds are not type hints."""
    parameters = inspect.signature(function).parameters
    return {name: parameter.annotation for name, parameter in parameters.items()} | get_type_hints(function)


def record_commands(command: Any, path: str = "") -> None:
    interface["commands"].add(path)
    hints = read_annotations(command.callback) if command.callback else {}
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for parameter in command.params:
        names = [f"#{arguments.index(parameter)}"] if parameter in arguments else parameter.opts
        for name in (*names, *parameter.secondary_opts):
            choices = (f"{path}: {name}={choice}" for choice in list_choices(hints.get(parameter.name)))
            interface["options"] |= {f"{path}: {name}", *choices}
            if parameter.required:
                interface["required"].add(f"{path}: {name}")
    for name, subcommand in getattr(command, "commands", {}).items():
        record_commands(subcommand, f"{path} {name}".strip())


def list_keys(value: Any, path: str) -> Iterator[str]:
    """Yield the path of every key in a JSON value."""
    if isinstance(value, dict):
        for key, item in value.items():
            child = f"{path}.{re.sub(r'^[0-9a-f-]{36}$', 'ID', key)}"
            yield child
            yield from list_keys(item, child)
    elif isinstance(value, list):
        for item in value:
            yield from list_keys(item, f"{path}[]")


def run_command(*arguments: str) -> str:
    with redirect_stdout(io.TextIOWrapper(io.BytesIO())) as output:
        # Commands keep the selected channel in a context variable.
        copy_context().run(CLI.main, list(arguments), standalone_mode=False)
    output.seek(0)
    return output.read()


def record_json(line: str, **values: object) -> None:
    arguments = line.format(**values).split()
    words = 1
    if arguments[:2] == ["events", "ids"]:
        words = 3
    elif arguments[0] in {"events", "feedback", "suppressions", "templates"}:
        words = 2
    command = " ".join(arguments[:words])
    if all(f"{command}: {flag}" in interface["options"] for flag in ["--json", *re.findall(r"--[\w-]+", line)]):
        for option in (["--reason", "test"], ["--yes"]):
            if f"{command}: {option[0]}" in interface["options"]:
                arguments += option
        output = run_command(*arguments, "--json")
        interface["json"].update(list_keys(json.loads(output.splitlines()[-1]), f"{line}: "))
        interface["exercised"].add(f"{command}: --json")


def record_status_choices() -> None:
    """Record the values of ``--status`` that the lists accept, because the option need not be declared as an enum."""
    for command in {"list", "events list"} & interface["commands"]:
        for status in ("PENDING", "SENDING", "SENT", "FAILED"):
            page = json.loads(run_command(*command.split(), "--status", status, "--json"))
            if all(message["status"] == status for message in page["messages"]):
                interface["options"].add(f"{command}: --status={status}")


@contextmanager
def open_client(service: str, *arguments: str) -> Iterator[TestClient]:
    """Start the API or the console, record its routes and return a client for it."""
    argv = [service, "--port=0", *arguments]
    with patch("uvicorn.Server") as server, patch("sys.argv", argv), suppress(SystemExit):
        runpy.run_module(f"outbox_mail.{service}", run_name="__main__")
    application = server.call_args.args[0].app
    for route in application.routes:
        path = re.sub(r"{\w+", "{", route.path)
        interface["routes"] |= {f"{service}: {method} {path}" for method in getattr(route, "methods", ["MOUNT"])}
    with TestClient(application, base_url="http://127.0.0.1") as client:
        yield client


def record_request(client: TestClient, path: str, body: Any = None, **values: object) -> None:
    response = client.request("GET" if body is None else "POST", path.format(**values), json=body)
    interface["json"].update(list_keys(response.json(), f"{path} {response.status_code}: "))


def record_api(ids: dict[str, Any]) -> None:
    message = {"to": ADDRESS, "template": "HELLO", "idempotency_key": "key"}
    event = {"type": "stock.moved", "data": {}, "entity": ["stock", 1]}
    with open_client("api", "--no-tokens") as client:
        if "feedback" in interface["commands"]:
            client.auth = ("feedback", FEEDBACK_SECRET)
            delivery = {"RecordType": "Delivery", "Recipient": ADDRESS}
            record_request(client, "/feedback/postmark", delivery | {"Metadata": {"outbox_mail_id": str(ids["sent"])}})
            client.auth = None
        for body in (message, [message], message | {"to": "other@example.com"}, {}):
            record_request(client, "/messages", body)
        for body in (event, [event], {}):
            record_request(client, "/events", body)
        for path in ("/health", "/messages/{sent}", "/messages/{failed}", "/messages/{scheduled}", "/missing"):
            record_request(client, path, **ids)
        for name, schema in client.get("/openapi.json").json()["components"]["schemas"].items():
            interface["json"] |= {f"OpenAPI: {name}.{key}" for key in schema.get("properties", ())}


def create_messages(connection: psycopg.Connection[Any]) -> dict[str, Any]:
    (tomorrow,) = connection.execute("SELECT now() + interval '1 day'").fetchone()
    ids = {
        "sent": outbox_mail.enqueue(
            connection, to=ADDRESS, template="HELLO", cc="copy@example.com", entity=("order", 1)
        ),
        "failed": outbox_mail.enqueue(connection, to=ADDRESS, template="BROKEN"),
        "retrying": outbox_mail.enqueue(connection, to=ADDRESS, template="HELLO"),
        "scheduled": outbox_mail.enqueue(connection, to=ADDRESS, template="HELLO", send_at=tomorrow),
        "event": None,
    }
    # This email prevents its recipient's erasure, so that the keys of a refusal are recorded. 0.2.0 cannot print those.
    if "feedback" in interface["commands"]:
        outbox_mail.enqueue(connection, to="copy@example.com", template="HELLO", send_at=tomorrow)
    connection.execute("UPDATE email_messages SET due_at = %s WHERE id = %s", [tomorrow, ids["retrying"]])
    if "events" in interface["commands"]:
        connection.execute(run_command("events", "inbox"))
        ids["event"] = outbox_mail.emit(connection, "order.paid", {"order": 1}, entity=("order", 1))
        for number in (2, 3, 4):
            outbox_mail.emit(connection, "order.invalid", {}, entity=("order", number))
    return ids


def deliver(connection: psycopg.Connection[Any]) -> None:
    """Deliver the due messages, then kill the processes, so that their heartbeats stay in the database."""
    expected = {"email_messages": 2}
    modules = [["relay"], ["celery", "-A", "tasks", "worker"]]
    if "events" in interface["commands"]:
        expected["outbox_event_deliveries"] = 4
    conditions = [
        "(SELECT count(DISTINCT kind) FROM outbox_processes WHERE kind IN ('relay', 'worker')) = 2",
        *(f"(SELECT count(*) FROM {table} WHERE status IN ('SENT', 'FAILED')) = {n}" for table, n in expected.items()),
    ]
    processes = [subprocess.Popen([sys.executable, "-m", *module], stdout=sys.stderr) for module in modules]
    try:
        poll = f"SELECT {' AND '.join(conditions)} FROM pg_sleep(0.1)"
        assert any(connection.execute(poll).fetchone()[0] for _ in range(1200)), "Delivery timed out"
    finally:
        for process in processes:
            process.kill()
            process.wait()


def record_tasks() -> None:
    from celery.app.utils import find_app

    celery = find_app("tasks")
    celery.loader.import_default_modules()
    interface["tasks"] |= {*celery.tasks, *(f"queue {name}" for name in celery.amqp.queues)}


def record_destination_change(database: str) -> None:
    """Replace the destination with an API, which receives no requests, and retire the first one's route."""
    os.environ["OUTBOX_MAIL_DESTINATIONS"] = "api.toml"
    with psycopg.connect(database) as connection:
        connection.execute("DELETE FROM outbox_processes")
    record_json("events preview crm --type order.paid --entity order:9")
    record_json("events ids set crm order:2 7002")
    record_json("events ids list crm")
    record_json("events ids confirm crm --entity order:2")
    record_json("events ids clear crm --entity order:2")
    record_json("events rename erp crm --dry-run")
    record_json("events retire erp")


def main(database: str, broker: str, folder: str) -> None:
    os.chdir(folder)
    for name, content in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(content)
    record_commands(CLI)
    settings = {"DATABASE_URL": database, "BROKER_URL": broker, "PROVIDER_URL": "console:", "TEMPLATES": "templates"}
    if "events" in interface["commands"]:
        settings |= {"DESTINATIONS": "destinations.toml", "TEMPLATES": "database:,templates"}
    if "feedback" in interface["commands"]:
        settings["FEEDBACK_SECRETS"] = f"postmark:{FEEDBACK_SECRET}"
    os.environ.update({f"OUTBOX_MAIL_{name}": value for name, value in settings.items()})

    record_json("migrate")
    with psycopg.connect(database, autocommit=True) as connection:
        ids = create_messages(connection)
        deliver(connection)
    with patch("sys.stdin", io.TextIOWrapper(io.BytesIO(BOUNCE.format(**ids).encode()))):
        record_json("feedback report")
    if "api" in interface["commands"]:
        record_api(ids)
    if "console" in interface["commands"]:
        with open_client("console") as client:
            record_request(client, "/status.json")
    record_status_choices()
    for line in SCENARIO.strip().splitlines():
        record_json(line, address=ADDRESS, **ids)
    record_tasks()
    record_destination_change(database)
    print(json.dumps(interface, default=sorted))


if __name__ == "__main__":
    main(**json.load(sys.stdin))
