"""Check that each ``Sync`` matches its destination, and can use the application's database."""

from collections.abc import Iterator, Mapping

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.base import Destination
from outbox_mail.events.destinations.config import DestinationConfig
from outbox_mail.events.destinations.patterns import matches_any_pattern
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.sync import Sync
from outbox_mail.sync.source import Source
from outbox_mail.sync.store import Store


def check_syncs(destinations: Mapping[str, Destination], configs: Mapping[str, DestinationConfig]) -> list[CheckResult]:
    """Check the destinations whose ``call`` names a ``Sync``. No request is made."""
    results = []
    for name, destination in destinations.items():
        sync = getattr(destination, "function", None)
        if isinstance(sync, Sync):
            check_name, source = f"sync {name}", sync.source
            findings = [*_check_route(check_name, source, configs[name]), *_check_access(check_name, source)]
            results += findings or [report_ok(check_name, ", ".join(source.kinds))]
    return results


def _check_route(check_name: str, source: Source, config: DestinationConfig) -> Iterator[CheckResult]:
    if source.destination != config.name:
        yield report_problem(
            check_name,
            f"call names the Sync of {source.destination}, so no event is delivered",
            f'Pass "{config.name}" to Sync(), or name that destination\'s own Sync in call',
        )
        return
    advice = f'Set events = ["{source.get_event_type("*")}"] in the destinations file'
    missed = [kind for kind in source.kinds if not matches_any_pattern(config.events, source.get_event_type(kind))]
    if missed:
        yield report_problem(
            check_name,
            f"the destination does not subscribe to the events of {', '.join(missed)}",
            f"{advice}, restart relays and workers, and call catch_up()",
        )
    elif foreign := [pattern for pattern in config.events if not pattern.startswith(source.get_event_type(""))]:
        yield report_warning(
            check_name, f"the destination also subscribes to {', '.join(foreign)}, which are not the Sync's", advice
        )


def _check_access(check_name: str, source: Source) -> Iterator[CheckResult]:
    """Use the application's own connection, whose role is not that of the workers."""
    try:
        with source.orm.begin() as handle:
            Store(handle, source.destination).check_access()
    except ConfigurationError as error:
        yield report_problem(check_name, "its events wait, because the database refuses its statements", str(error))
    except Exception as error:  # noqa: BLE001 - each ORM has its own errors, whose text may contain credentials
        yield report_problem(
            check_name,
            f"the application's database connection failed ({type(error).__name__})",
            "Check the database settings of the Sync's sessions or Django project. Workers use them too",
        )
