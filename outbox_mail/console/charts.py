"""Charts of the last hours and days: how much was sent, how much failed, how long mail waited and providers took."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import groupby
from typing import Any, Final

import pygal
from pygal.style import Style
from starlette.responses import Response
from starlette.routing import Route

from outbox_mail.console.pages import Console, Question
from outbox_mail.errors import NotFoundError
from outbox_mail.operations.formatting import SHOWN_IN, ago
from outbox_mail.operations.status.throughput import Minutes, minutes

_FRESH_SECONDS: Final = 30.0
# Of the chart's own text alone; a picture runs nothing and loads nothing.
_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"


@dataclass(frozen=True, slots=True)
class Period:
    """How far back a chart goes."""

    title: str
    length: timedelta
    step: timedelta
    """What one bar or point is about."""
    label: str
    """How the times below the chart are written."""


PERIODS: Final = {
    "6h": Period("the last 6 hours", timedelta(hours=6), timedelta(minutes=5), "%H:%M"),
    "24h": Period("the last 24 hours", timedelta(hours=24), timedelta(minutes=20), "%H:%M"),
    "7d": Period("the last 7 days", timedelta(days=7), timedelta(hours=2), "%a %H:%M"),
    "14d": Period("the last 14 days", timedelta(days=14), timedelta(hours=4), "%b %d"),
}

Series = Mapping[str, Sequence[float | None]]


@dataclass(frozen=True, slots=True)
class Chart:
    """One chart; ``series`` has a value for each step of the period, None where nothing was measured."""

    title: str
    series: Callable[[Sequence[Sequence[Minutes]]], Series]
    bars: bool = False


def _numbers(steps: Sequence[Sequence[Minutes]]) -> Series:
    return {name: [sum(getattr(one, name) for one in step) for step in steps] for name in ("sent", "failed", "retried")}


def _waited(steps: Sequence[Sequence[Minutes]]) -> Series:
    return {"waited": [_average(step, "waited_seconds") for step in steps]}


def _took(steps: Sequence[Sequence[Minutes]]) -> Series:
    names = sorted({one.provider for step in steps for one in step if one.sent})
    return {
        name: [_average([one for one in step if one.provider == name], "send_seconds") for step in steps]
        for name in names
    }


CHARTS: Final = {
    "sent": Chart("Mails sent, failed and retried", _numbers, bars=True),
    "waited": Chart("Seconds from due until a worker had it, pauses included", _waited),
    "took": Chart("Seconds that each provider took", _took),
}


class Figures:
    """What the charts are made of: one reading of each period for all who look, half a minute old at most."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._lock = threading.Lock()
        self._read: dict[str, tuple[float, list[datetime], list[list[Minutes]]]] = {}

    def of(self, name: str) -> tuple[list[datetime], list[list[Minutes]]]:
        """The beginning of each step of a period, and what happened in it."""
        if name not in PERIODS:
            raise NotFoundError(f"There is no such period. There are: {', '.join(PERIODS)}")
        with self._lock:
            read_at, times, steps = self._read.get(name, (-_FRESH_SECONDS, [], []))
            if time.monotonic() - read_at >= _FRESH_SECONDS:
                times, steps = self._ask(PERIODS[name])
                self._read[name] = (time.monotonic(), times, steps)
            return times, steps

    def _ask(self, period: Period) -> tuple[list[datetime], list[list[Minutes]]]:
        step = int(period.step.total_seconds())
        last = datetime.fromtimestamp(time.time() // step * step, UTC)
        times = [last - number * period.step for number in reversed(range(period.length // period.step))]
        with self._console.database.connection() as connection:
            found = [one for one in minutes(connection, since=times[0], step_seconds=step) if one.channel == "mail"]
        by_time = {at: list(group) for at, group in groupby(found, key=lambda one: one.at)}
        return times, [by_time.get(at, []) for at in times]


def routes(console: Console) -> list[Route]:
    """Its pages."""
    figures = Figures(console)

    def page(question: Question) -> Response:
        chosen = question.query.get("period", "24h")
        _, steps = figures.of(chosen)
        charts = {name: (chart.title, _in_words(chart.series(steps), chart)) for name, chart in CHARTS.items()}
        return question.page("charts.html", charts=charts, chosen=chosen, periods=PERIODS)

    def picture(question: Question) -> Response:
        chart, chosen = CHARTS.get(question.path["name"]), question.query.get("period", "24h")
        if chart is None:
            raise NotFoundError("There is no such chart")
        times, steps = figures.of(chosen)
        svg = _drawn(chart, times, steps, PERIODS[chosen].label, question.query)
        return Response(svg, media_type="image/svg+xml", headers={"Content-Security-Policy": _POLICY})

    return [console.route("/charts", page), console.route("/charts/{name}.svg", picture)]


def _average(step: Sequence[Minutes], name: str) -> float | None:
    sent = sum(one.sent for one in step)
    return round(sum((getattr(one, name) or 0.0) * one.sent for one in step) / sent, 3) if sent else None


def _in_words(series: Series, chart: Chart) -> str:
    """What somebody knows of a chart who does not see it."""
    said = []
    for name, values in series.items():
        known = [value for value in values if value is not None]
        if known:
            said.append(f"{name} {sum(known):,.0f}" if chart.bars else f"{name} {ago(max(known))} at most")
    return ", ".join(said) or "nothing was sent"


def _drawn(
    chart: Chart, times: Sequence[datetime], steps: Sequence[Sequence[Minutes]], label: str, look: Collection[str]
) -> bytes:
    """The SVG. ``look``: ``dark``, and ``narrow`` for a phone."""
    options: dict[str, Any] = {
        "style": _style(chart, dark="dark" in look),
        "js": [],
        "width": 480 if "narrow" in look else 1100,
        "height": 280,
        "legend_at_bottom": True,
        "legend_at_bottom_columns": 3,
        "legend_box_size": 10,
        "truncate_legend": 20,
        "truncate_label": 20,
        "show_minor_x_labels": False,
        "show_x_guides": False,
        "max_scale": 5,
        "no_data_text": "Nothing was sent",
        "include_x_axis": True,
        "print_values": False,
    }
    drawn = pygal.StackedBar(**options) if chart.bars else pygal.Line(**options, show_dots=False)
    labels = [at.astimezone(SHOWN_IN.get()).strftime(label) for at in times]
    drawn.x_labels = labels
    drawn.x_labels_major = labels[:: len(labels) // (4 if "narrow" in look else 8)]
    for name, values in chart.series(steps).items():
        drawn.add(name, list(values))
    return bytes(drawn.render())


def _style(chart: Chart, *, dark: bool) -> Style:
    text, line = ("#a3a9b1", "#34373c") if dark else ("#5a6068", "#e1e4e8")
    # Green and red are for what went well and what did not.
    if chart.bars:
        colors = ("#7fd8a0", "#ff9d94", "#e3b341") if dark else ("#2f8f57", "#c4372f", "#b8860b")
    else:
        colors = ("#8ab8f0", "#c9a6f5", "#e3b341") if dark else ("#0b57a4", "#7b3fb8", "#b8860b")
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
        colors=colors,
        font_family="system-ui, sans-serif",
        label_font_size=13,
        major_label_font_size=13,
        legend_font_size=14,
        no_data_font_size=16,
        opacity="1",
    )
