"""Configuration of rate and concurrency limits for providers and recipient domains."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

from pydantic import StrictFloat, StrictInt

from outbox_mail.config.toml_table import prefix_errors
from outbox_mail.config.validation import ConfigTable, build_predicate_validator, build_range_validator, validate_config
from outbox_mail.errors import ConfigurationError

_SAFETY_MARGIN: Final = 0.03
"""The safety margin added to the interval between sends, as a fraction. It keeps bursts within the rate limit."""
_DOMAIN: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9](?:[a-z0-9-]*[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9-]*[a-z0-9])?)+")


@dataclass(frozen=True, slots=True)
class SendLimit:
    """The rate and concurrency limits of a provider or recipient domain. None means unlimited."""

    rate_per_second: float | None = None
    concurrency: int | None = None
    """The maximum number of sends in flight."""
    rate_counts: Literal["mails", "recipients"] = "mails"

    def compute_interval_seconds(self, recipients: int) -> float:
        """Return the delay required after a message with this many recipients, or 0 if the rate is unlimited."""
        if not self.rate_per_second:
            return 0.0
        count = recipients if self.rate_counts == "recipients" else 1
        return (1 + _SAFETY_MARGIN) * count / self.rate_per_second


RatePerSecond = Annotated[StrictFloat, build_range_validator(0.001, 100_000)]
Concurrency = Annotated[StrictInt, build_range_validator(1, 10_000, "an integer")]


class SendLimitConfig(ConfigTable):
    """The schema of a TOML table that configures rate and concurrency limits."""

    rate_per_second: RatePerSecond | None = None
    concurrency: Concurrency | None = None
    rate_counts: Literal["mails", "recipients"] = "mails"


LIMIT_KEYS: Final = frozenset(SendLimitConfig.model_fields)
"""The TOML keys that configure a provider's rate and concurrency limits."""


@dataclass(frozen=True, slots=True)
class RateLimits:
    """The configured limits, keyed by provider name or recipient domain. Domains are lowercase ASCII."""

    providers: Mapping[str, SendLimit] = field(default_factory=dict)
    domains: Mapping[str, SendLimit] = field(default_factory=dict)


def parse_send_limit(table: Mapping[str, object], where: str) -> SendLimit | None:
    """Parse rate and concurrency limits from a TOML table. Return None if the table sets no limit.

    Raises ``ConfigurationError`` if a value is invalid.
    """
    stated = {key: table[key] for key in LIMIT_KEYS & table.keys()}
    if not stated:
        return None
    with prefix_errors(f"{where}: "):
        limit = SendLimit(**validate_config(SendLimitConfig, stated).model_dump())
    if limit.rate_counts == "recipients" and limit.rate_per_second is None:
        raise ConfigurationError(f"{where}: rate_counts requires rate_per_second. Set a rate or remove rate_counts")
    return limit


def is_domain(text: str) -> bool:
    """Return whether ``text`` is a lowercase ASCII domain name with at least one dot."""
    return _DOMAIN.fullmatch(text) is not None


_DomainName = Annotated[
    str,
    build_predicate_validator(
        is_domain, 'invalid domain. Use a quoted lowercase name, such as "example.com", or Punycode (xn--)'
    ),
]


def parse_domain_limits(tables: object, where: str = "recipient_domains") -> dict[str, SendLimit]:
    """Parse the ``[recipient_domains."example.com"]`` TOML tables and return the limits by domain.

    Raises ``ConfigurationError`` for an unknown key, an invalid domain name, or a domain without a limit.
    """
    limits = {}
    for domain, table in validate_config(dict[_DomainName, SendLimitConfig], tables, where).items():
        limit = parse_send_limit(table.model_dump(exclude_unset=True), f"{where}.{domain}")
        if limit is None:
            raise ConfigurationError(f"{where}.{domain}: no limit is defined. Set rate_per_second or concurrency")
        limits[domain] = limit
    return limits
