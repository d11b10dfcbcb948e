"""Configuration of rate and concurrency limits for providers and recipient domains."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, Final, Literal

from pydantic import Field, TypeAdapter, ValidationError

from outbox_mail.errors import ConfigurationError

_SAFETY_MARGIN: Final = 0.03
"""The fraction added to each interval, so that bursts and delayed messages do not exceed the rate in any second."""
_DOMAIN: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9](?:[a-z0-9-]*[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9-]*[a-z0-9])?)+")


@dataclass(frozen=True, slots=True)
class Limit:
    """The rate and concurrency limits of a provider or recipient domain. None means unlimited."""

    rate_per_second: Annotated[float | None, Field(strict=True, ge=0.001, le=100_000, allow_inf_nan=False)] = None
    concurrency: Annotated[int | None, Field(strict=True, ge=1, le=10_000)] = None
    """The maximum number of sends in flight."""
    rate_counts: Literal["mails", "recipients"] = "mails"

    def interval_seconds(self, recipients: int) -> float:
        """Return the delay required after a message with this many recipients, or 0 if the rate is unlimited."""
        count = recipients if self.rate_counts == "recipients" else 1
        return (1 + _SAFETY_MARGIN) * count / (self.rate_per_second or math.inf)


_LIMIT_ADAPTER: Final = TypeAdapter(Limit)
LIMIT_KEYS: Final = frozenset(field.name for field in fields(Limit))
"""The keys of a provider's table that ``read_limit`` reads."""


@dataclass(frozen=True, slots=True)
class RateLimits:
    """All configured limits, by provider name and by lowercase ASCII recipient domain."""

    providers: Mapping[str, Limit] = field(default_factory=dict)
    domains: Mapping[str, Limit] = field(default_factory=dict)


def read_limit(table: Mapping[str, object], where: str) -> Limit | None:
    """Return the limit defined in a TOML table, or None if there is none. Unrelated keys are ignored.

    Raises ``ConfigurationError``, naming ``where`` and the key, for an invalid value.
    """
    stated = {key: table[key] for key in LIMIT_KEYS & table.keys()}
    if not stated:
        return None
    try:
        limit = _LIMIT_ADAPTER.validate_python(stated)
    except ValidationError as error:
        [problem, *_] = error.errors()
        raise ConfigurationError(f"{where}: {problem['loc'][0]}: {problem['msg']}. Fix or remove the key") from None
    if limit.rate_counts == "recipients" and limit.rate_per_second is None:
        raise ConfigurationError(f"{where}: rate_counts requires rate_per_second. Set a rate or remove rate_counts")
    return limit


def is_domain(text: str) -> bool:
    """Return whether ``text`` is a lowercase ASCII domain name with at least one dot."""
    return _DOMAIN.fullmatch(text) is not None


def read_domain_limits(tables: object, where: str = "recipient_domains") -> dict[str, Limit]:
    """Parse the ``[recipient_domains."example.com"]`` tables.

    Raises ``ConfigurationError`` for an unknown key, an invalid domain name, or a domain without a limit.
    """
    if not isinstance(tables, Mapping):
        raise ConfigurationError(f'{where}: must be a table. Use [{where}."example.com"]')
    limits = {}
    for domain, table in tables.items():
        at = f"{where}.{str(domain)[:100]!r}"
        if not is_domain(str(domain)):
            raise ConfigurationError(
                f'{at}: invalid domain. Use a quoted lowercase name, such as [{where}."example.com"], and Punycode '
                "(xn--) for non-ASCII names"
            )
        if not isinstance(table, Mapping):
            raise ConfigurationError(f"{at}: must be a table with rate_per_second or concurrency")
        if unknown := sorted(map(str, table.keys() - LIMIT_KEYS)):
            raise ConfigurationError(f"{at}: unknown key {unknown[0][:100]!r}. Use {', '.join(sorted(LIMIT_KEYS))}")
        limit = read_limit(table, at)
        if limit is None:
            raise ConfigurationError(f"{at}: no limit is defined. Set rate_per_second or concurrency")
        limits[str(domain)] = limit
    return limits
