"""The overview page and its JSON version."""

import psycopg
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.charts import ChartDataCache, count_sent_in_last_day, describe_charts
from outbox_mail.console.errors import describe_error
from outbox_mail.console.pages import Console, PageRequest
from outbox_mail.console.problems import describe_problem
from outbox_mail.errors import OutboxMailError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.operations.auth.console_roles import Role
from outbox_mail.operations.formatting import format_json


def build_routes(console: Console, chart_data: ChartDataCache) -> list[Route]:
    """Return the routes for the overview and ``/status.json``. Both respond with 503 if the database is down."""

    def show_overview(request: PageRequest) -> Response:
        try:
            state = console.read()
            period = chart_data.choose_period()
            _, steps = chart_data.get(period)
        except (OutboxMailError, psycopg.Error) as error:
            return request.render_page("overview.html", 503, problem=describe_error(error))
        may_read_messages = request.auth.user.role.includes(Role.SUPPORT)
        return request.render_page(
            "overview.html",
            problem="",
            state=state,
            problems=[describe_problem(check, may_read_messages=may_read_messages) for check in state.verdict.parts],
            charts=describe_charts(period, steps),
            delivered_events=count_sent_in_last_day(steps, EVENTS),
        )

    def serve_status_json(_request: Request) -> Response:
        try:
            body, status = console.read().as_json(), 200
        except (OutboxMailError, psycopg.Error) as error:
            body, status = {"error": describe_error(error)}, 503
        return Response(format_json(body), status, media_type="application/json")

    return [console.build_route("/", show_overview), Route("/status.json", serve_status_json)]
