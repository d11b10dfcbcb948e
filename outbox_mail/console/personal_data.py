"""All that is known of a person: to hand it out, or to erase it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from psycopg import Connection
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.pages import Console, Question
from outbox_mail.console.search_filters import filter_of, kept, typed
from outbox_mail.errors import UsageError
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.formatting import one_line_json
from outbox_mail.operations.privacy import personal_data
from outbox_mail.operations.privacy.leftover_files import advice
from outbox_mail.outbox.db.connections import open_session


def routes(console: Console) -> list[Route]:
    """Its pages."""
    return [
        console.route("/person", _person, needs=Role.OPERATOR, form_on=_person),
        console.route("/person", _search, needs=Role.OPERATOR, methods=["POST"], form_on=_person),
        console.route("/person/data.{kind}", _data, needs=Role.OPERATOR),
        console.route("/person/erase", _erase, needs=Role.OPERATOR, methods=["POST"], form_on=_person),
    ]


def _session(question: Question) -> Connection[Any]:
    """One of its own: where upkeep has not made all mail searchable yet, reading all of it takes minutes."""
    return open_session(question.console.settings.database_url.get_secret_value(), part="console", connect_seconds=5)


def _search(question: Question) -> Response:
    if not question.form.get("to", "").strip():
        raise UsageError("address", "it is missing", "Write the whole address: ada@example.com")
    return question.go_to("/person", **kept(question, {name: question.form.get(name, "") for name in ("to", "entity")}))


def _person(question: Question) -> Response:
    fields = typed(question)
    ids = None
    if fields:
        with _session(question) as connection:
            ids = personal_data.find(connection, fields["to"], filter_of(fields).entity)
    return question.page(
        "person.html",
        fields={"to": "", "entity": ""} | fields | question.refused.form,
        ids=ids,
        search=question.query.get("search", ""),
    )


def _data(question: Question) -> Response:
    fields = typed(question)
    entity = filter_of(fields).entity
    with _session(question) as connection:
        ids = personal_data.find(connection, fields["to"], entity)
        data: Mapping[str, Any] = personal_data.export(
            connection, fields["to"], ids, question.console.settings, entity=entity
        )
    as_json = question.path["kind"] == "json"
    return Response(
        one_line_json(data) if as_json else "\n".join(personal_data.readable(data)) + "\n",
        media_type="application/json" if as_json else "text/plain",
        headers={"Content-Disposition": f"attachment; filename=person.{'json' if as_json else 'txt'}"},
    )


def _erase(question: Question) -> Response:
    fields = typed(question)
    entity = filter_of(fields).entity
    with _session(question) as connection:
        receipt = personal_data.erase(
            connection,
            fields["to"],
            personal_data.find(connection, fields["to"], entity),
            entity=entity,
            by=question.asked.user.name,
            reason=question.form.get("reason", ""),
            listed_in=question.console.settings.erasure_list,
            owned_stores=question.console.settings.owned_stores,
        )
    return question.page("receipt.html", receipt=receipt, files=advice(receipt.files_left))
