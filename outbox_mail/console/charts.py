"""Charts of throughput, failures, queue wait and provider latency."""

import threading
import time
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Any, Final

import pygal
from pygal.style import Style
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.pages import Console, PageRequest
from outbox_mail.errors import NotFoundError
from outbox_mail.events.outbox import EVENTS
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.formatting import DISPLAY_TIMEZONE, format_age
from outbox_mail.operations.status.throughput import ThroughputBucket, find_activity_start, read_throughput
from outbox_mail.outbox.records import Outbox

_CACHE_SECONDS: Final = 30.0
# Allow only the SVG's inline styles: no scripts or external resources.
_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"


@dataclass(frozen=True, slots=True)
class ChartPeriod:
    """The time range of a chart."""

    title: str
    length: timedelta
    step: timedelta
    """The interval covered by one bar or point."""
    label: str
    """The ``strftime`` format of the x-axis labels."""
    label_step: timedelta = timedelta(hours=1)
    """The interval between x-axis labels."""

    def list_times(self) -> list[datetime]:
        """Return the start of each step. The last step is the one in progress."""
        step = self.step.total_seconds()
        last = datetime.fromtimestamp(time.time() // step * step, UTC)
        return [last - number * self.step for number in reversed(range(self.length // self.step))]


_MINUTE: Final = timedelta(minutes=1)
_HOUR: Final = timedelta(hours=1)
_DAY: Final = timedelta(days=1)

PERIODS: Final = {
    "15m": ChartPeriod("the last 15 minutes", 15 * _MINUTE, _MINUTE, "%H:%M", 2 * _MINUTE),
    "1h": ChartPeriod("the last 60 minutes", _HOUR, _MINUTE, "%H:%M", 10 * _MINUTE),
    "6h": ChartPeriod("the last 6 hours", 6 * _HOUR, 5 * _MINUTE, "%H:%M", _HOUR),
    "24h": ChartPeriod("the last 24 hours", _DAY, 20 * _MINUTE, "%H:%M", 4 * _HOUR),
    "7d": ChartPeriod("the last 7 days", 7 * _DAY, 2 * _HOUR, "%b %d", _DAY),
    "14d": ChartPeriod("the last 14 days", 14 * _DAY, 4 * _HOUR, "%b %d", 2 * _DAY),
}

DEFAULT_PERIOD: Final = "24h"

Series = Mapping[str, Sequence[float | None]]
Steps = Sequence[Sequence[ThroughputBucket]]
"""The throughput recorded in each interval of a period."""

# Each colour has a value for the light theme and one for the dark theme.
_GREEN: Final = ("#2f8f57", "#7fd8a0")
_BLUE: Final = ("#4472d8", "#93b4ff")
_RED: Final = ("#c4372f", "#ff9d94")
_PURPLE: Final = ("#7b3fb8", "#c9a6f5")
_AMBER: Final = ("#b8860b", "#e3b341")


@dataclass(frozen=True, slots=True)
class Chart:
    """A chart definition. ``series`` returns one value per time step, or None for a step without data."""

    title: str
    series: Callable[[Steps], Series]
    bars: bool = False
    colors: Sequence[tuple[str, str]] = (_BLUE, _PURPLE, _AMBER)
    empty_text: str = "Nothing was sent"


@dataclass(frozen=True, slots=True)
class ChartImage:
    """The values that a page needs to embed a chart."""

    title: str
    period_title: str
    summary: str
    path: str
    """The image's URL, relative to the console root. It changes with the data, so browsers may cache the image."""


def _sum_counter(steps: Steps, counter: str, *outboxes: Outbox) -> list[float | None]:
    channels = {outbox.name for outbox in outboxes}
    return [sum(getattr(bucket, counter) for bucket in step if bucket.channel in channels) for step in steps]


def _build_throughput_series(steps: Steps) -> Series:
    return {"Emails sent": _sum_counter(steps, "sent", MAIL), "Events delivered": _sum_counter(steps, "sent", EVENTS)}


def _build_failure_series(steps: Steps) -> Series:
    return {
        "Failed emails": _sum_counter(steps, "failed", MAIL),
        "Failed events": _sum_counter(steps, "failed", EVENTS),
        "Retries": _sum_counter(steps, "retried", MAIL, EVENTS),
    }


def _select_email_buckets(steps: Steps) -> Steps:
    return [[bucket for bucket in step if bucket.channel == MAIL.name] for step in steps]


def _build_wait_series(steps: Steps) -> Series:
    return {"Average wait": [_compute_average(step, "waited_seconds") for step in _select_email_buckets(steps)]}


def _build_latency_series(steps: Steps) -> Series:
    steps = _select_email_buckets(steps)
    names = sorted({bucket.provider for step in steps for bucket in step if bucket.sent})
    return {
        name: [
            _compute_average([bucket for bucket in step if bucket.provider == name], "send_seconds") for step in steps
        ]
        for name in names
    }


CHARTS: Final = {
    "sent": Chart("Throughput", _build_throughput_series, bars=True, colors=(_GREEN, _BLUE)),
    "failed": Chart(
        "Failures and retries",
        _build_failure_series,
        bars=True,
        colors=(_RED, _PURPLE, _AMBER),
        empty_text="No failures",
    ),
    "waited": Chart("Email queue wait, including pauses", _build_wait_series),
    "took": Chart("Send time by provider", _build_latency_series),
}


class ChartDataCache:
    """Chart data for each period, shared by all users and cached for up to 30 seconds."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._lock = threading.Lock()
        self._cache: dict[str, tuple[float, list[datetime], list[list[ThroughputBucket]]]] = {}

    def choose_period(self) -> str:
        """Return the shortest period that shows all of the last day's activity, or else the latest activity."""
        with self._console.database.connection() as connection:
            started_at = find_activity_start(connection, since=PERIODS[DEFAULT_PERIOD].list_times()[0])
        suitable = (name for name, period in PERIODS.items() if started_at and period.list_times()[0] <= started_at)
        return next(suitable, DEFAULT_PERIOD)

    def get(self, name: str) -> tuple[list[datetime], list[list[ThroughputBucket]]]:
        """Return the chart data for a period such as ``24h``.

        The result is two parallel lists: the start time of each interval, and the throughput recorded in that
        interval.
        """
        if name not in PERIODS:
            raise NotFoundError(f"Unknown period. Choose from: {', '.join(PERIODS)}")
        with self._lock:
            read_at, times, steps = self._cache.get(name, (-_CACHE_SECONDS, [], []))
            # Short periods are cheap to read, and a delay would hide a large part of their data.
            if time.monotonic() - read_at >= min(_CACHE_SECONDS, PERIODS[name].length.total_seconds() / 360):
                times, steps = self._query_throughput(PERIODS[name])
                self._cache[name] = (time.monotonic(), times, steps)
            return times, steps

    def _query_throughput(self, period: ChartPeriod) -> tuple[list[datetime], list[list[ThroughputBucket]]]:
        times = period.list_times()
        with self._console.database.connection() as connection:
            found = read_throughput(connection, since=times[0], step_seconds=int(period.step.total_seconds()))
        by_time = {at: list(group) for at, group in groupby(found, key=lambda bucket: bucket.at)}
        return times, [by_time.get(at, []) for at in times]


def describe_charts(period: str, steps: Steps) -> dict[str, ChartImage]:
    """Return the title, summary and image URL of each chart, keyed by the chart's name."""
    images = {}
    interval = time.time() // PERIODS[period].step.total_seconds()
    for name, chart in CHARTS.items():
        series = chart.series(steps)
        version = zlib.crc32(repr((series, interval, DISPLAY_TIMEZONE.get())).encode())
        path = f"charts/{name}.svg?period={period}&version={version}"
        images[name] = ChartImage(chart.title, PERIODS[period].title, _summarize_chart(series, chart), path)
    return images


def count_sent_in_last_day(steps: Steps, outbox: Outbox) -> int:
    """Count a channel's deliveries in the last 24 hours, given the data of the period from ``choose_period()``."""
    since = PERIODS[DEFAULT_PERIOD].list_times()[0]
    return sum(bucket.sent for step in steps for bucket in step if bucket.channel == outbox.name and bucket.at >= since)


def build_routes(console: Console, cache: ChartDataCache) -> list[Route]:
    """Return the routes for the charts page and its images."""

    def show_charts_page(request: PageRequest) -> Response:
        chosen = request.query.get("period") or cache.choose_period()
        _, steps = cache.get(chosen)
        return request.render_page("charts.html", charts=describe_charts(chosen, steps), chosen=chosen, periods=PERIODS)

    def serve_chart_svg(request: PageRequest) -> Response:
        chart, chosen = CHARTS.get(request.path["name"]), request.query.get("period", DEFAULT_PERIOD)
        if chart is None:
            raise NotFoundError("There is no such chart. Choose one from the Charts page")
        times, steps = cache.get(chosen)
        svg = _render_svg(chart, times, steps, PERIODS[chosen], request.query)
        headers = {"Content-Security-Policy": _POLICY}
        if "version" in request.query:
            # Without caching, the overview's charts would flicker on every refresh.
            headers["Cache-Control"] = "private, max-age=1200"
        return Response(svg, media_type="image/svg+xml", headers=headers)

    return [
        console.build_route("/charts", show_charts_page),
        console.build_route("/charts/{name}.svg", serve_chart_svg),
    ]


def _compute_average(step: Sequence[ThroughputBucket], name: str) -> float | None:
    sent = sum(bucket.sent for bucket in step)
    return round(sum((getattr(bucket, name) or 0.0) * bucket.sent for bucket in step) / sent, 3) if sent else None


def _summarize_chart(series: Series, chart: Chart) -> str:
    """Summarize a chart for its caption and alt text."""
    parts = []
    for name, values in series.items():
        known = [value for value in values if value is not None]
        if known and chart.bars:
            parts.append(f"{name}: {sum(known):,.0f}")
        elif known:
            parts.append(f"{name}: up to {format_age(max(known)) if max(known) >= 1 else f'{max(known):g} s'}")
    return ". ".join(parts) or chart.empty_text


def _render_svg(
    chart: Chart,
    times: Sequence[datetime],
    steps: Steps,
    period: ChartPeriod,
    variants: Collection[str],
) -> bytes:
    """Render a chart as SVG. Include ``dark`` in ``variants`` for the dark theme, and ``narrow`` for small screens."""
    series = chart.series(steps)
    legend_columns = min(len(series), 3) or 1
    options: dict[str, Any] = {
        "style": _build_style(chart, dark="dark" in variants),
        "js": [],
        "width": 380 if "narrow" in variants else 560,
        "height": 200,
        "margin": 8,
        "margin_right": 20,
        "legend_at_bottom": True,
        "legend_at_bottom_columns": legend_columns,
        # pygal reserves no space for a legend row that is only partly filled.
        "margin_bottom": 28 if len(series) % legend_columns else 8,
        "legend_box_size": 10,
        "truncate_legend": 20,
        "truncate_label": 20,
        "show_minor_x_labels": False,
        "show_x_guides": False,
        "max_scale": 5,
        "no_data_text": chart.empty_text,
        "include_x_axis": True,
        "print_values": False,
    }
    # Counts have whole-number guides. Lines need dots, because a line through a single point is invisible.
    graph = pygal.StackedBar(**options, order_min=0) if chart.bars else pygal.Line(**options, dots_size=2)
    graph.y_title = f"per {_format_step(period.step)}" if chart.bars else "seconds"
    graph.x_labels = labels = _build_time_labels(times, period, sparse="narrow" in variants)
    graph.x_labels_major = [label for label in labels if label]
    if not chart.bars or any(any(values) for values in series.values()):
        for name, values in series.items():
            graph.add(name, list(values))
    return bytes(graph.render())


def _format_step(step: timedelta) -> str:
    if step >= _HOUR:
        return f"{step // _HOUR} hours"
    return "minute" if step == _MINUTE else f"{step // _MINUTE} minutes"


def _build_time_labels(times: Sequence[datetime], period: ChartPeriod, *, sparse: bool) -> list[str]:
    """Label the steps that start at a round time in the user's time zone, and leave the other labels empty."""
    zone, interval = DISPLAY_TIMEZONE.get(), period.label_step * (2 if sparse else 1)

    def count_intervals(at: datetime) -> int:
        return (at.astimezone(zone).replace(tzinfo=UTC) - datetime.fromtimestamp(0, UTC)) // interval

    return [
        at.astimezone(zone).strftime(period.label) if count_intervals(at) > count_intervals(at - period.step) else ""
        for at in times
    ]


def _build_style(chart: Chart, *, dark: bool) -> Style:
    text, line = ("#a3a9b1", "#34373c") if dark else ("#5a6068", "#e1e4e8")
    return Style(
        background="transparent",
        plot_background="transparent",
        foreground=text,
        foreground_strong=text,
        foreground_subtle=line,
        guide_stroke_color=line,
        major_guide_stroke_color=line,
        guide_stroke_dasharray="0",
        major_guide_stroke_dasharray="0",
        colors=[color[dark] for color in chart.colors],
        font_family="system-ui, sans-serif",
        label_font_size=11,
        major_label_font_size=11,
        legend_font_size=12,
        title_font_size=11,
        no_data_font_size=16,
        opacity="1",
    )
