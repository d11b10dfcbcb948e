"""Routing rules that decide which providers may send an email, and in what order they are tried."""

import json
import re
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate
from typing import Annotated, Final

from pydantic import Field, StrictInt

from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.config.validation import (
    ConfigTable,
    build_predicate_validator,
    build_range_validator,
    validate_config,
)
from outbox_mail.constants import Priority
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.addresses import MailboxError, parse_mailbox
from outbox_mail.mail.message import Message
from outbox_mail.mail.outbox import MAIL

_UniqueStrings = Annotated[
    tuple[str, ...],
    Field(min_length=1),
    build_predicate_validator(
        lambda values: len(set(values)) == len(values), "a value is listed twice. Remove the duplicate"
    ),
]
_Weights = Annotated[
    dict[str, Annotated[StrictInt, build_range_validator(0, 1_000_000, "an integer")]],
    Field(min_length=1),
    build_predicate_validator(
        lambda weights: any(weights.values()), "all weights are 0. Give at least one provider a positive weight"
    ),
]


class _RouteConfig(ConfigTable):
    templates: _UniqueStrings = ()
    tags: _UniqueStrings = ()
    priorities: _UniqueStrings = ()
    sender_domains: _UniqueStrings = ()
    recipient_domains: _UniqueStrings = ()
    providers: _UniqueStrings = ()
    weights: _Weights = Field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class RouteCondition:
    """One condition of a routing rule, given as a list of values to match. Values may use ``*`` as a wildcard."""

    values: tuple[str, ...]
    pattern: re.Pattern[str]

    def includes(self, other: RouteCondition) -> bool:
        """Return whether this condition matches every value that the ``other`` condition matches."""
        return all(map(self.pattern.fullmatch, other.values))


@dataclass(frozen=True, slots=True)
class Route:
    """A routing rule, which selects the providers for the emails that match all of its conditions.

    Conditions can test the template, the tags, the priority, the From domain and the recipient domains.
    """

    conditions: Mapping[str, RouteCondition]
    orders: tuple[tuple[str, ...], ...]
    """The sequences in which providers may be tried. A weighted route has one sequence per primary provider."""
    shares: tuple[int, ...]
    """The cumulative weights of the entries in ``orders``. The last value is the total weight."""

    @property
    def is_catch_all(self) -> bool:
        """Whether the rule has no conditions, or only ``templates = ["*"]``."""
        return all(name == "templates" and "*" in condition.values for name, condition in self.conditions.items())

    def matches(self, message: Message, recipients: Iterable[str]) -> bool:
        """Return whether the rule applies to this email. A domain condition must match every recipient."""
        return all(
            _MATCHERS[name](condition.pattern, message, recipients) for name, condition in self.conditions.items()
        )

    def select_providers(self, message: Message) -> tuple[str, ...]:
        """Return the names of the providers to try, in order. A message gets the same order on every attempt."""
        if len(self.orders) == 1:
            return self.orders[0]
        return self.orders[bisect_right(self.shares, zlib.crc32(message.id.bytes) % self.shares[-1])]

    def describe(self) -> tuple[str, str]:
        """Return two display strings, which describe this rule's conditions and its providers."""
        mail = "; ".join(f"{name} {', '.join(condition.values)}" for name, condition in self.conditions.items())
        if len(self.orders) == 1:
            return mail or "all mail", ", then ".join(self.orders[0])
        shares = [end - begin for begin, end in zip((0, *self.shares), self.shares, strict=False)]
        weights = ", ".join(
            f"{share / self.shares[-1]:.0%} {order[0]}" for share, order in zip(shares, self.orders, strict=True)
        )
        return mail or "all mail", weights

    def covers(self, later: Route) -> bool:
        """Return whether this route matches every email that the ``later`` route matches.

        If it does, the later route can never be used.
        """
        return all(
            name in later.conditions and condition.includes(later.conditions[name])
            for name, condition in self.conditions.items()
        )


@dataclass(frozen=True, slots=True)
class ProviderRoutes:
    """An ordered list of routing rules. The first rule that matches an email selects its providers.

    Without rules, all providers are tried in their configured order.
    """

    providers: tuple[str, ...]
    rules: tuple[Route, ...] = ()
    find_default_sender: Callable[[str], str] | None = field(default=None, repr=False, compare=False)
    """A function that takes a template name and returns the From address for messages that have none."""

    @property
    def depends_on_recipients(self) -> bool:
        """Whether any rule tests the domains of the recipients."""
        return any("recipient_domains" in rule.conditions for rule in self.rules)

    def with_default_senders(self, find_default_sender: Callable[[str], str]) -> ProviderRoutes:
        """Return routes in which ``sender_domains`` also matches the From address of a template, or the default one."""
        if not any("sender_domains" in rule.conditions for rule in self.rules):
            return self
        return replace(self, find_default_sender=find_default_sender)

    def select_providers(self, message: Message, recipients: Iterable[str]) -> tuple[str, ...]:
        """Return the names of the providers to try for the message, starting with the primary provider."""
        if message.chosen_sender is None and self.find_default_sender is not None:
            message = replace(message, sender=self.find_default_sender(message.template))
        for rule in self.rules:
            if rule.matches(message, recipients):
                return rule.select_providers(message)
        return self.providers

    def list_possible_providers(self, template: str) -> list[str]:
        """Return the providers that an email with this template may reach, whatever its other properties."""
        possible: set[str] = set()
        for rule in self.rules:
            condition = rule.conditions.get("templates")
            if condition is not None and not condition.pattern.fullmatch(template):
                continue
            possible.update(*rule.orders)
            if rule.conditions.keys() <= {"templates"}:
                return [name for name in self.providers if name in possible]
        return list(self.providers)


def parse_provider_routes(value: object, providers: Sequence[str]) -> ProviderRoutes:
    """Parse the ``[[routes]]`` tables of the providers file and return the routing rules.

    Raises ``ConfigurationError`` if a route is invalid. The error gives the route's position, counting from 1.
    """
    if not isinstance(value, list):
        raise ConfigurationError("routes: expected an array of tables. Start each route with [[routes]]")
    rules: list[Route] = []
    for number, table in enumerate(value, 1):
        with prefix_errors(f"routes[{number}]: "):
            rule = _build_route(validate_config(_RouteConfig, table), providers)
        for earlier, other in enumerate(rules, 1):
            if other.covers(rule):
                raise ConfigurationError(
                    f"routes[{number}]: the route is unreachable because routes[{earlier}] matches the same emails. "
                    "The first match wins, so move this route above that one or remove it"
                )
        rules.append(rule)
    if len(providers) > 1 and rules and not any(rule.is_catch_all for rule in rules):
        raise ConfigurationError(
            "routes: no route matches all other email. End the file with a [[routes]] table that has no conditions, "
            f"and lists the providers for that email, such as providers = {json.dumps(list(providers))}"
        )
    return ProviderRoutes(tuple(providers), tuple(rules))


def _build_route(table: _RouteConfig, providers: Sequence[str]) -> Route:
    conditions = {}
    for key, (syntax, advice) in _CONDITIONS.items():
        if values := getattr(table, key):
            for text in values:
                if not syntax.fullmatch(text):
                    raise ConfigurationError(f"{key}: {text[:80]!r} can never match an email. {advice}")
            pattern = "|".join(re.escape(text).replace(r"\*", ".*") for text in values)
            conditions[key] = RouteCondition(values, re.compile(pattern, re.DOTALL))
    weights = table.weights
    if bool(table.providers) == bool(weights):
        raise ConfigurationError(
            "a route must set exactly one of providers (an ordered list) and weights (each provider's share "
            "of the emails)"
        )
    for name in weights or table.providers:
        if name not in providers:
            key = "weights" if weights else "providers"
            raise ConfigurationError(f"{key}: there is no provider {name[:80]!r}. Use one of: {', '.join(providers)}")
    if not weights:
        return Route(conditions, (table.providers,), (1,))
    primaries = [name for name, weight in weights.items() if weight]
    heaviest_first = sorted(weights, key=lambda name: -weights[name])
    orders = tuple((name, *(other for other in heaviest_first if other != name)) for name in primaries)
    return Route(conditions, orders, tuple(accumulate(weights[name] for name in primaries)))


def parse_address_domain(address: str | None) -> str:
    """Return the lowercase ASCII domain of an address, or an empty string if the address is invalid."""
    try:
        return parse_mailbox(address or "").ascii_domain.lower()
    except MailboxError:
        return ""


_MATCHERS: Final[Mapping[str, Callable[[re.Pattern[str], Message, Iterable[str]], object]]] = {
    "templates": lambda pattern, message, _: any(map(pattern.fullmatch, MAIL.list_covering_kinds(message.template))),
    "tags": lambda pattern, message, _: any(map(pattern.fullmatch, message.tags)),
    "priorities": lambda pattern, message, _: pattern.fullmatch(Priority(message.priority).name.lower()),
    "sender_domains": lambda pattern, message, _: pattern.fullmatch(parse_address_domain(message.sender)),
    "recipient_domains": lambda pattern, _, recipients: all(
        pattern.fullmatch(address.rpartition("@")[2].lower()) for address in recipients
    ),
}

_DOMAIN_CONDITION: Final = (
    re.compile(r"(?:\*\.)?(?:[a-z0-9](?:[a-z0-9-]*[a-z0-9])?\.)*[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"),
    "Use lowercase ASCII domains such as example.com or *.example.com, with punycode (xn--) for non-ASCII names",
)

# For each condition: the syntax of a valid value, and the advice shown for an invalid one.
_CONDITIONS: Final = {
    "templates": (re.compile(r"[A-Za-z0-9_./*-]+"), "Use a template name, with * as a wildcard"),
    "tags": (re.compile(r"(?s).+"), "Use a non-empty tag"),
    "priorities": (
        re.compile("|".join(priority.name.lower() for priority in Priority)),
        f"Use {', '.join(priority.name.lower() for priority in Priority)}",
    ),
    "sender_domains": _DOMAIN_CONDITION,
    "recipient_domains": _DOMAIN_CONDITION,
}
