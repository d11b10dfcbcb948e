"""Check the Redis broker. ``broker`` talks to it, and is imported late because redis-py is optional."""

from typing import Any, Final

from psycopg import Connection

from outbox_mail.config.broker_url import CLUSTER_ADVICE, find_connection_advice
from outbox_mail.config.celery_variables import resolve_broker_url
from outbox_mail.config.extras import find_missing_extras
from outbox_mail.constants import DEDICATED_WORKER, WAITS_FOR_BROKER
from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.providers.registry import redact_url
from outbox_mail.operations.doctor.broker_limits import estimate_peak_connections, report_connection_usage
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.operations.doctor.sessions import read_processes
from outbox_mail.operations.status.processes import read_process_health
from outbox_mail.settings import Settings
lazy from outbox_mail.operations.doctor import broker
lazy from outbox_mail.operations.doctor.broker import find_foreign_binding

_BROKER_ADVICE: Final = {
    "READONLY": "This Redis is a replica. "
    "Set OUTBOX_MAIL_BROKER_URL to the master's address, or promote the replica (REPLICAOF NO ONE)",
    "OOM": "Redis is out of memory: raise maxmemory, or remove unrelated data (redis-cli --bigkeys)",
    "MISCONF": "Redis cannot write to disk: free some space, or disable snapshots (CONFIG SET save ''), since all "
    "messages are stored in PostgreSQL",
    "NOREPLICAS": "Redis has too few replicas: start them, or lower min-replicas-to-write",
    "WRONGTYPE": "Find out which other application writes to this Redis database, and delete the conflicting key "
    "(redis-cli DEL)",
    "NOPERM": "The Redis user lacks permissions. Run doctor in a worker's environment. If the check also fails there, "
    "give the user access to the command and key shown by ACL LOG",
}
"""Maps each Redis error code to the suggested fix."""
_UNREACHABLE_ADVICE: Final = "Start Redis or fix OUTBOX_MAIL_BROKER_URL (not needed for outbox-mail run)"
_WORKER_COMMAND_ADVICE: Final = (
    "Workers need this command. Enable it, or set OUTBOX_MAIL_BROKER_URL to a Redis service that is not sharded and "
    "supports transactions, scripts and publish/subscribe"
)


def check_broker(settings: Settings) -> CheckResult:
    """Check that Redis supports the relay and workers, allows enough connections, and does not evict tasks."""
    if find_missing_extras("service"):
        reason = _get_broker_skip_reason(settings)
        if reason:
            return report_ok("broker", reason)
        advice = "Install outbox-mail[service] to use a relay and workers. outbox-mail run needs no broker"
        return report_warning("broker", "not checked, because the service extra is not installed", advice)
    try:
        url = resolve_broker_url(settings)
    except ConfigurationError as error:
        reason = _get_broker_skip_reason(settings)
        if reason:
            return report_ok("broker", reason)
        return report_problem("broker", str(error), "Relays and workers cannot start until then")
    return _check_broker_at(url, settings)


def _get_broker_skip_reason(settings: Settings) -> str:
    """Return the reason why the broker check can be skipped, or an empty string if the check must run."""
    state = read_processes(settings)
    if state is None:
        return ""
    if state.runs_without_broker:
        return "not used: outbox-mail run needs no broker"
    running = (*state.alive["relay"], *state.alive["worker"])
    if "broker_url" in settings.model_fields_set or not running or WAITS_FOR_BROKER in {each.doing for each in running}:
        return ""
    return "not configured here; relays and workers can reach their broker"


def _check_broker_at(url: str, settings: Settings) -> CheckResult:

    try:
        password = settings.broker_sentinel_password
        policy = broker.probe_broker(
            url,
            settings.broker_timeout_seconds,
            master_name=settings.broker_master_name,
            sentinel_password=password.get_secret_value() if password else "",
            remote_control=settings.remote_control != "off",
        )
        usage = broker.read_connection_usage(url, settings)
    except (OSError, ValueError) as error:
        reason = _get_broker_skip_reason(settings)
        if reason:
            return report_ok("broker", reason)
        advice = f"{_get_broker_advice(error)}. No email is lost; messages wait in the database"
        return report_problem("broker", f"{redact_url(url)}: {error}", advice)
    summary = "accepts tasks"
    if url != settings.broker_url.get_secret_value():
        summary += " (from CELERY_BROKER_URL)"
    peak = estimate_peak_connections(read_processes(settings), settings, usage)
    results = [report_connection_usage(usage, peak, summary), _report_eviction_policy(policy)]
    details = "; ".join(result.found for result in results)
    advice = ". ".join(result.advice for result in results if result.advice)
    if advice:
        return report_warning("broker", details, advice)
    return report_ok("broker", details)


def _get_broker_advice(error: OSError | ValueError) -> str:

    if isinstance(error, broker.ClusterNotSupportedError):
        return CLUSTER_ADVICE
    if isinstance(error, broker.CommandRefusedError) and error.code in _BROKER_ADVICE:
        return _BROKER_ADVICE[error.code]
    if isinstance(error, broker.WorkerCommandRefusedError):
        return _WORKER_COMMAND_ADVICE
    return find_connection_advice(error) or _UNREACHABLE_ADVICE


def _report_eviction_policy(policy: str | None) -> CheckResult:
    if policy is None:
        details = "maxmemory-policy was not checked, because Redis does not report it"
        return report_warning("broker", details, "Check in the server's configuration that the policy is noeviction")
    details = f"maxmemory-policy is {policy}"
    if policy == "noeviction":
        return report_ok("broker", details)
    advice = "Set maxmemory-policy to noeviction, so that a full broker rejects new tasks instead of dropping old ones"
    return report_warning("broker", details, advice)


def check_remote_control(settings: Settings) -> CheckResult | list[CheckResult]:
    """Warn if workers accept all Celery remote control commands."""
    if settings.remote_control != "all":
        return []
    return report_warning(
        "remote control",
        "anyone with write access to Redis can stop or throttle workers",
        "Set OUTBOX_MAIL_REMOTE_CONTROL=inspect, unless you need celery control or Flower's worker controls",
    )


def check_shared_broker(connection: Connection[Any], settings: Settings) -> list[CheckResult]:
    """Warn if dedicated workers share their Redis database with another Celery app."""
    workers = read_process_health(connection, stale_seconds=settings.health_stale_seconds).alive["worker"]
    if find_missing_extras("service") or not any(worker.details.get(DEDICATED_WORKER) for worker in workers):
        return []

    try:
        key = find_foreign_binding(resolve_broker_url(settings), settings)
    except OSError, ValueError, ConfigurationError:
        return []  # Reported by the broker check.
    if not key:
        return []
    return [
        report_warning(
            "shared broker",
            f"another Celery app has used this Redis database (it has the key {key[:100]}). Each app's Flower, "
            "celery inspect and celery control also reach the other's workers",
            "Delivery is safe unless that app has queues named mail.* or events.*. To separate the apps, set "
            "OUTBOX_MAIL_BROKER_URL to another Redis database or server. If that app is gone, delete the key",
        )
    ]
