"""Reduces a failing scenario to a short one that violates the same invariant."""

import time

from tests.system.simulation.invariants import find_violations
from tests.system.simulation.scenarios import Message, Scenario

_MAX_RUNS = 80
_MAX_SECONDS = 120


def explain_failure(simulator, scenario, check):
    """Return the violation in the shrunk scenario, with Python source that replays it."""
    until = time.monotonic() + _MAX_SECONDS

    def fails(candidate):
        return time.monotonic() < until and bool(find_violations(simulator.run(candidate), [check]))

    scenario = shrink(scenario, fails)
    violation = find_violations(simulator.run(scenario), [check]).get(check)
    return f"{check.__name__}: {violation}\n{format_source(scenario)}"


def shrink(scenario, fails):
    """Remove parts of a scenario, and reset its options, for as long as ``fails`` returns True."""
    runs = 0

    def adopt(candidate):
        nonlocal scenario, runs
        runs += 1
        if adopted := candidate != scenario and runs <= _MAX_RUNS and fails(candidate):
            scenario = candidate
        return adopted

    for name in ("interruptions", "limits", "faults", "messages"):
        size = len(getattr(scenario, name))
        while size:
            start = 0
            while start < len(items := getattr(scenario, name)):
                if not adopt(scenario._replace(**{name: items[:start] + items[start + size :]})):
                    start += size
            size //= 2
    for name in ("has_fallback", "at_most_once_events", "rate_per_second", "concurrency", "connection_limit"):
        adopt(scenario._replace(**{name: Scenario._field_defaults[name]}))
    for name in ("key", "has_bcc", "expires_after_seconds", "action"):
        reset = {name: Message._field_defaults[name]}
        adopt(scenario._replace(messages=tuple(message._replace(**reset) for message in scenario.messages)))
    return scenario


def format_source(value):
    """Return a Python expression for a scenario or a part of one, without the fields that have their default."""
    if not isinstance(value, tuple):
        return repr(value)
    if not hasattr(value, "_fields"):
        return "(\n" + "".join(f"    {format_source(item)},\n" for item in value) + ")"
    defaults = value._field_defaults
    fields = [(name, item) for name, item in value._asdict().items() if name not in defaults or defaults[name] != item]
    return f"{type(value).__name__}({', '.join(f'{name}={format_source(item)}' for name, item in fields)})"
