"""The flow that the email list and the event list share: filters, tabs, paging and the selection form."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

import psycopg
from starlette.responses import Response, StreamingResponse
from starlette.routing import Route

from outbox_mail.console.errors import describe_error
from outbox_mail.console.holds import describe_unknown_names, list_channel_names
from outbox_mail.console.message_actions import apply_submitted_selection, find_buttons
from outbox_mail.console.pages import Console, PageRequest
from outbox_mail.console.search_filters import (
    PERIODS,
    build_list_filter,
    describe_search,
    encode_search,
    read_search_fields,
)
from outbox_mail.errors import OutboxMailError
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.close_matches import find_stored_spelling, list_filter_values
from outbox_mail.operations.filter_fields import FILTER_FIELDS
from outbox_mail.operations.filters import MessageFilter
from outbox_mail.operations.holds.attribute_values import ERROR_CODE
from outbox_mail.operations.holds.scope import HoldScope
from outbox_mail.operations.messages.csv_export import export_messages_csv, format_csv_rows
from outbox_mail.operations.messages.queries import MessagePage, list_messages
from outbox_mail.operations.status.failure_labels import read_failure_labels
from outbox_mail.outbox.records import Outbox

_PAGE_SIZE: Final = 50
_TAB_FIELDS: Final = ("status", "error_code", "feedback")
"""The filters that a tab replaces. It keeps the others."""
_NAME_SCOPES: Final[dict[str, str]] = {
    **{name: name for name in ("template", "type", "provider", "tag", "ordering_key", "account", "entity")},
    "destination": HoldScope.PROVIDER,
    "error_code": ERROR_CODE,
}
"""The filters whose value is a stored name, each with the scope in which such names are listed."""


@dataclass(frozen=True, slots=True)
class MessageList:
    """The definition of a channel's list page."""

    outbox: Outbox
    path: str
    selection_path: str
    template: str
    """A template that extends ``message_list.html``."""
    tabs: Mapping[str, Mapping[str, str]]
    """The filters that each tab selects, by title, from general to specific. The last that matches is current."""
    build_context: Callable[[PageRequest, MessageFilter, MessagePage], Mapping[str, Any]]
    """Returns the template values that only this channel has."""


def build_list_routes(console: Console, listing: MessageList) -> list[Route]:
    """Return the routes that show a list, submit its filters and act on its ticked rows."""
    show = partial(_show_list, listing)
    route = partial(console.build_route, form_view=show)
    return [
        route(listing.path, show, needs=Role.SUPPORT),
        route(listing.path, partial(_submit_filters, listing), needs=Role.SUPPORT, methods=["POST"]),
        console.build_route(f"{listing.path}.csv", partial(_export_list, listing), needs=Role.SUPPORT),
        route(listing.selection_path, partial(_submit_selection, listing), needs=Role.OPERATOR, methods=["POST"]),
    ]


def _submit_filters(listing: MessageList, request: PageRequest) -> Response:
    return request.redirect(listing.path, **encode_search(request, request.form, listing.outbox))


def _submit_selection(listing: MessageList, request: PageRequest) -> Response:
    # Read the search first, so that an expired one is reported before anything changes.
    query = _read_list_query(request, read_search_fields(request, listing.outbox))
    return request.redirect(listing.path, apply_submitted_selection(request, listing.outbox), **query)


def _export_list(listing: MessageList, request: PageRequest) -> Response:
    criteria = build_list_filter(read_search_fields(request, listing.outbox), listing.outbox)
    chunks = export_messages_csv(request.console.database.connection, criteria)
    # Until the response starts, an error can still be shown as a page.
    first_chunk = next(chunks)
    return StreamingResponse(
        _stream_export(first_chunk, chunks),
        media_type="text/csv",
        headers={"Content-Disposition": f'attachment; filename="{listing.path[1:]}.csv"'},
    )


def _stream_export(first_chunk: bytes, chunks: Iterator[bytes]) -> Iterator[bytes]:
    yield first_chunk
    try:
        yield from chunks
    except (OutboxMailError, psycopg.Error) as error:
        # The status has been sent, so only the file itself can report the error.
        yield format_csv_rows([[f"INCOMPLETE EXPORT: {describe_error(error)}"]]).encode()


def _show_list(listing: MessageList, request: PageRequest) -> Response:
    fields = read_search_fields(request, listing.outbox)
    criteria = build_list_filter(fields, listing.outbox)
    after = request.query.get("after")
    # A rejected search is shown again without its filters, which would otherwise select every message.
    is_search_rejected = bool(request.refused.problem) and request.url == listing.path
    page, unknown_names, owners = MessagePage([], None), "", []
    offered, labels = {}, {}
    if not is_search_rejected:
        with request.console.database.connection() as connection:
            page = list_messages(connection, criteria, limit=_PAGE_SIZE, after=after, may_stop_early=True)
            if not (page.messages or after or request.form):
                respelt = _respell_names(request, connection, listing.outbox, fields)
                if respelt != fields:
                    return request.redirect(listing.path, **encode_search(request, respelt, listing.outbox))
            ids = [row["id"] for row in page.messages]
            offered = find_buttons(request, connection, listing.outbox, ids)
            labels = read_failure_labels(connection, listing.outbox, ids)
            owners = criteria.find_owners(connection)
            named = () if page.messages else list_filter_values(criteria)
            unknown_names = describe_unknown_names(request, connection, listing.outbox, named) if named else ""
    query = _read_list_query(request, fields)
    current = [title for title, selected in listing.tabs.items() if selected.items() <= fields.items()][-1]
    return request.render_page(
        listing.template,
        listing=listing,
        page=page,
        offered=offered,
        labels=labels,
        fields=fields,
        filter_fields=FILTER_FIELDS[listing.outbox.name],
        periods={name: label for name, (label, _length) in PERIODS.items()},
        typed=defaultdict(str, fields | ({} if request.url == listing.selection_path else request.refused.form)),
        summary=describe_search(fields, f"all {listing.outbox.plural_noun}"),
        query=query,
        position={"after": after} if after else {},
        tabs={title: _build_tab_url(request, listing, query, selected) for title, selected in listing.tabs.items()},
        current_tab=current,
        unknown_names=unknown_names,
        owner_notices=[each.notice for each in owners if each.notice],
        is_search_rejected=is_search_rejected,
        **listing.build_context(request, criteria, page),
    )


def _respell_names(
    request: PageRequest, connection: psycopg.Connection[Any], outbox: Outbox, fields: Mapping[str, str]
) -> dict[str, str]:
    """Return the filters with each name in its stored case.

    The search itself stays exact, because it uses indexes, and "Act on all" must not mix two accounts whose names
    differ only in case.
    """
    respelt = dict(fields)
    for name, scope in _NAME_SCOPES.items():
        if fields.get(name):
            configured = list_channel_names(request, outbox).get(scope, ())
            respelt[name] = find_stored_spelling(connection, outbox, scope, fields[name], configured)
    return respelt


def _read_list_query(request: PageRequest, fields: Mapping[str, str]) -> dict[str, str]:
    """Return the URL query parameters that select the current list."""
    return {
        name: value
        for name, value in request.query.items()
        if fields.get(name) == value or (name == "search" and value)
    }


def _build_tab_url(
    request: PageRequest, listing: MessageList, query: Mapping[str, str], selected: Mapping[str, str]
) -> str:
    names = [name for name in _TAB_FIELDS if name != "feedback" or listing.outbox.receives_feedback]
    target = {**query, **dict.fromkeys(names, ""), **selected}
    # An empty value is needed only to override a saved search.
    encoded = urlencode({name: value for name, value in target.items() if value or "search" in query})
    return f"{request.top}{listing.path[1:]}?{encoded}".rstrip("?")
