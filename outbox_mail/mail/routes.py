"""Which providers a mail may go by, and in which order: rules from the providers' file, read strictly."""

from __future__ import annotations

import re
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

from outbox_mail.constants import Priority
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.message import Message

_MAX_WEIGHT: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class Condition:
    """Values that one condition of a route allows; ``*`` in them stands for anything."""

    values: tuple[str, ...]
    pattern: re.Pattern[str]

    def includes(self, other: Condition) -> bool:
        """Whether all that ``other`` allows is allowed here, too: its ``*`` can only be matched by one of these."""
        return all(map(self.pattern.fullmatch, other.values))


@dataclass(frozen=True, slots=True)
class Route:
    """One rule. All of ``conditions`` must hold: by ``templates``, ``tags``, ``priorities``, ``recipient_domains``."""

    conditions: Mapping[str, Condition]
    orders: tuple[tuple[str, ...], ...]
    """Each way to order the providers; more than one when they are weighted."""
    shares: tuple[int, ...]
    """Where the share of each order ends, of ``shares[-1]`` in all."""

    def matches(self, message: Message, recipients: Iterable[str]) -> bool:
        """Whether the rule is for this mail. With recipients at several domains, all of them must be meant."""
        return all(
            _MATCHERS[name](condition.pattern, message, recipients) for name, condition in self.conditions.items()
        )

    def order(self, message: Message) -> tuple[str, ...]:
        """The providers for this message; the same for the same id, however often it is tried."""
        if len(self.orders) == 1:
            return self.orders[0]
        return self.orders[bisect_right(self.shares, zlib.crc32(message.id.bytes) % self.shares[-1])]

    def in_words(self) -> tuple[str, str]:
        """Which mail it is for, and by whom that goes."""
        mail = "; ".join(f"{name} {', '.join(one.values)}" for name, one in self.conditions.items())
        if len(self.orders) == 1:
            return mail or "all mail", ", then ".join(self.orders[0])
        shares = [end - begin for begin, end in zip((0, *self.shares), self.shares, strict=False)]
        by = ", ".join(
            f"{share / self.shares[-1]:.0%} {order[0]}" for share, order in zip(shares, self.orders, strict=True)
        )
        return mail or "all mail", by

    def covers(self, later: Route) -> bool:
        """Whether ``later`` can get nothing, because whatever it matches is matched here."""
        return all(
            name in later.conditions and condition.includes(later.conditions[name])
            for name, condition in self.conditions.items()
        )


@dataclass(frozen=True, slots=True)
class Routes:
    """All rules, in their order. A mail that none is for goes by ``providers``, as they stand in the file."""

    providers: tuple[str, ...]
    rules: tuple[Route, ...] = ()

    def order(self, message: Message, recipients: Iterable[str]) -> tuple[str, ...]:
        """The providers that may carry the message: the first is meant to, the others step in for it."""
        for rule in self.rules:
            if rule.matches(message, recipients):
                return rule.order(message)
        return self.providers


def routes_from_toml(value: object, providers: Sequence[str]) -> Routes:
    """Read ``[[routes]]``. Raises ``ConfigurationError`` that names the route, counted from 1, and what is wrong."""
    if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
        raise ConfigurationError("routes: write [[routes]] above each")
    rules: list[Route] = []
    for number, table in enumerate(value, 1):
        try:
            rule = _rule(table, providers)
        except ValueError as problem:
            raise ConfigurationError(f"routes[{number}].{problem}") from None
        for earlier, other in enumerate(rules, 1):
            if other.covers(rule):
                raise ConfigurationError(
                    f"routes[{number}]: it can match nothing, since routes[{earlier}] takes all that it is for. "
                    "The first that matches wins: put it above that one, or take it out"
                )
        rules.append(rule)
    return Routes(tuple(providers), tuple(rules))


def _rule(table: Mapping[str, Any], providers: Sequence[str]) -> Route:
    for key in table:
        if key not in _CONDITIONS and key not in {"providers", "weights"}:
            raise ValueError(f"{key}: there is no such key. Use {', '.join((*_CONDITIONS, 'providers', 'weights'))}")
    conditions = {}
    for key, (possible, advice) in _CONDITIONS.items():
        if key in table:
            values = _texts(key, table[key])
            for text in values:
                if not possible.fullmatch(text):
                    raise ValueError(f"{key}: {text[:80]!r} can match nothing. {advice}")
            anything = "|".join(re.escape(text).replace(r"\*", ".*") for text in values)
            conditions[key] = Condition(values, re.compile(anything, re.DOTALL))
    if ("providers" in table) == ("weights" in table):
        raise ValueError("providers: name them here in their order, or give each its share in weights; one of the two")
    if "providers" in table:
        order = _texts("providers", table["providers"])
        _require_known("providers", order, providers)
        return Route(conditions, (order,), (1,))
    return Route(conditions, *_weighted(table["weights"], providers))


def _weighted(weights: object, providers: Sequence[str]) -> tuple[tuple[tuple[str, ...], ...], tuple[int, ...]]:
    if not isinstance(weights, dict) or not weights:
        raise ValueError("weights: write { ses = 80, postmark = 20 }")
    _require_known("weights", weights, providers)
    for name, weight in weights.items():
        if type(weight) is not int or not 0 <= weight <= _MAX_WEIGHT:
            raise ValueError(f"weights.{name}: it is no whole number from 0 to {_MAX_WEIGHT}")
    first = [name for name, weight in weights.items() if weight]
    if not first:
        raise ValueError("weights: all are 0, so that nobody is meant to carry the mail. Raise one")
    heaviest_first = sorted(weights, key=lambda name: -weights[name])
    orders = tuple((name, *(other for other in heaviest_first if other != name)) for name in first)
    return orders, tuple(accumulate(weights[name] for name in first))


def _texts(key: str, value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not value or not all(isinstance(text, str) for text in value):
        raise ValueError(f'{key}: it is no list of texts with at least one. Write ["…"]')
    if len(set(value)) < len(value):
        raise ValueError(f"{key}: something stands there twice")
    return tuple(value)


def _require_known(key: str, names: Iterable[str], providers: Sequence[str]) -> None:
    for name in names:
        if name not in providers:
            raise ValueError(f"{key}: there is no provider {name[:80]!r}. There are: {', '.join(providers)}")


_MATCHERS: Final[Mapping[str, Callable[[re.Pattern[str], Message, Iterable[str]], object]]] = {
    "templates": lambda pattern, message, _: pattern.fullmatch(message.template),
    "tags": lambda pattern, message, _: any(map(pattern.fullmatch, message.tags)),
    "priorities": lambda pattern, message, _: pattern.fullmatch(Priority(message.priority).name.lower()),
    "recipient_domains": lambda pattern, _, recipients: all(
        pattern.fullmatch(address.rpartition("@")[2].lower()) for address in recipients
    ),
}

# What a value must look like to match anything, and what to say when it does not.
_CONDITIONS: Final = {
    "templates": (re.compile(r"[A-Za-z0-9_./*-]+"), "Write a template's name, with * for any part of it"),
    "tags": (re.compile(r"(?s).+"), "Write a tag"),
    "priorities": (
        re.compile("|".join(priority.name.lower() for priority in Priority)),
        f"Use {', '.join(priority.name.lower() for priority in Priority)}",
    ),
    "recipient_domains": (
        re.compile(r"(?:\*\.)?(?:[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\.)*[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"),
        "Write it in lower case and in ASCII: example.com, *.example.com, xn--….com",
    ),
}
