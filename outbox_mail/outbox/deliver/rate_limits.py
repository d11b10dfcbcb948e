"""How fast and how much at once a provider, or a recipient domain, may be sent mail, as the settings say it."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, Final, Literal

from pydantic import Field, TypeAdapter, ValidationError

from outbox_mail.errors import ConfigurationError

_SPARED: Final = 0.03
"""Of each second. So much of it may hold mails of the next one: slots that were kept, and mails that arrive late."""
_DOMAIN: Final = re.compile(r"(?=.{1,253}\Z)[a-z0-9](?:[a-z0-9-]*[a-z0-9])?(?:\.[a-z0-9](?:[a-z0-9-]*[a-z0-9])?)+")


@dataclass(frozen=True, slots=True)
class Limit:
    """What may be sent by one provider, or to one recipient domain. None: any."""

    rate_per_second: Annotated[float | None, Field(strict=True, ge=0.001, le=100_000, allow_inf_nan=False)] = None
    concurrency: Annotated[int | None, Field(strict=True, ge=1, le=10_000)] = None
    """Sends under way at one time."""
    rate_counts: Literal["mails", "recipients"] = "mails"

    def interval_seconds(self, recipients: int) -> float:
        """How long after a mail to so many the next one may go; 0 where there is no rate."""
        count = recipients if self.rate_counts == "recipients" else 1
        return (1 + _SPARED) * count / (self.rate_per_second or math.inf)


_CHECKED: Final = TypeAdapter(Limit)
LIMIT_KEYS: Final = frozenset(field.name for field in fields(Limit))
"""The keys of a provider's table that ``read_limit`` reads."""


@dataclass(frozen=True, slots=True)
class RateLimits:
    """All limits of a deployment: by the provider's name, and by the recipient domain in lower case and ASCII."""

    providers: Mapping[str, Limit] = field(default_factory=dict)
    domains: Mapping[str, Limit] = field(default_factory=dict)


def read_limit(table: Mapping[str, object], where: str) -> Limit | None:
    """The limit that ``table`` states; None when it states none. Other keys are somebody else's.

    Raises ``ConfigurationError`` that names ``where`` and the key.
    """
    stated = {key: table[key] for key in LIMIT_KEYS & table.keys()}
    if not stated:
        return None
    try:
        limit = _CHECKED.validate_python(stated)
    except ValidationError as error:
        [problem, *_] = error.errors()
        raise ConfigurationError(f"{where}: {problem['loc'][0]}: {problem['msg']}. Mend it, or leave it out") from None
    if limit.rate_counts == "recipients" and limit.rate_per_second is None:
        raise ConfigurationError(f"{where}: rate_counts says what rate_per_second counts, which is missing")
    return limit


def is_domain(text: str) -> bool:
    """Whether this is a domain with a dot, in lower case and ASCII."""
    return _DOMAIN.fullmatch(text) is not None


def read_domain_limits(tables: object, where: str = "recipient_domains") -> dict[str, Limit]:
    """The limits below ``[recipient_domains."example.com"]``.

    Raises ``ConfigurationError`` for an unknown key, a name that is no domain in lower case and ASCII, or a domain
    without a limit.
    """
    if not isinstance(tables, Mapping):
        raise ConfigurationError(f'{where}: it is no table. Write [{where}."example.com"]')
    limits = {}
    for domain, table in tables.items():
        at = f"{where}.{str(domain)[:100]!r}"
        if not is_domain(str(domain)):
            raise ConfigurationError(
                f'{at}: it is no domain. Write [{where}."example.com"], with the quotes, in lower case, with xn-- for '
                "other letters"
            )
        if not isinstance(table, Mapping):
            raise ConfigurationError(f"{at}: it is no table. Write rate_per_second or concurrency below it")
        if unknown := sorted(map(str, table.keys() - LIMIT_KEYS)):
            raise ConfigurationError(f"{at}: there is no key {unknown[0][:100]!r}. Use {', '.join(sorted(LIMIT_KEYS))}")
        limit = read_limit(table, at)
        if limit is None:
            raise ConfigurationError(f"{at}: it states no limit. Give it rate_per_second or concurrency")
        limits[str(domain)] = limit
    return limits
