"""Writes the service's configuration for a scenario."""

import json

from outbox_mail.settings import Settings
from tests.system.simulation.network import PORTS
from tests.system.simulation.scenarios import (
    CAMPAIGN,
    ERP,
    EVENT_TYPES,
    FALLBACK,
    LISTED,
    MARKET,
    MARKETING,
    PRIMARY,
    SMALL_DESTINATIONS,
)

_URLS = {
    "smtp": "smtp://127.0.0.1:{}?tls=none",
    "postmark": "postmark://key@?api=http://127.0.0.1:{}",
    "resend": "resend://key@?api=http://127.0.0.1:{}",
}


def write_settings(scenario, database_url, folder):
    providers, destinations = folder / "providers.toml", folder / "destinations.toml"
    providers.write_text(_format_providers(scenario))
    destinations.write_text(_format_destinations(scenario))
    values = {
        "database_url": database_url,
        "providers": str(providers),
        "templates": str(folder),
        "default_sender": "shop@example.com",
        "worker_concurrency": scenario.threads,
        "max_attempts": scenario.max_attempts,
        "max_failing_seconds": scenario.max_failing_seconds,
    }
    if any(message.is_event for message in scenario.messages):
        values["destinations"] = str(destinations)
    if any(message.account for message in scenario.messages):
        values["account_provider"] = "tests.system.simulation.accounts:find_provider"
    return Settings(**values)


def _format_table(header, **keys):
    return f"{header}\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items() if value is not None)


def _format_providers(scenario):
    names, routes = [PRIMARY, FALLBACK][: 1 + scenario.has_fallback], ""
    if scenario.has_kind(CAMPAIGN):
        routes = _format_table("[[routes]]", templates=[CAMPAIGN], providers=[MARKETING])
        routes += _format_table("[[routes]]", templates=["*"], providers=names)
        names.append(MARKETING)
    return routes + "".join(
        _format_table(
            f"[providers.{name}]",
            url=_URLS[scenario.email_protocol].format(PORTS[name]),
            rate_per_second=scenario.rate_per_second,
            concurrency=scenario.concurrency if name == PRIMARY else None,
        )
        for name in names
    )


def _format_destinations(scenario):
    how = {"webhook": {"secrets": []}, "function": {"call": "tests.system.simulation.network:post_event"}}
    tables = {ERP: {"events": list(EVENT_TYPES), "concurrency": scenario.get_concurrency(ERP)}}
    tables |= {name: {"events": [kind]} for kind, name in SMALL_DESTINATIONS.items() if scenario.has_kind(kind)}
    tables = {name: keys | how[scenario.event_protocol] for name, keys in tables.items()}
    if scenario.has_kind(LISTED):
        login = "tests.system.simulation.accounts:log_in"
        tables[MARKET] = {"events": [LISTED], "per_account": True, "login": login, **how["function"]}
    return "".join(
        _format_table(
            f"[destinations.{name}]",
            url=f"http://127.0.0.1:{PORTS[name]}/",
            allow=["127.0.0.1"],
            rate_per_second=scenario.rate_per_second,
            delivery="at_most_once" if scenario.at_most_once_events else None,
            **keys,
        )
        for name, keys in tables.items()
    )
