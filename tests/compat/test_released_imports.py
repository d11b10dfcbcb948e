"""The modules and top-level names of every release still resolve, through ``outbox_mail.compat``."""

from __future__ import annotations

import ast
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from outbox_mail.compat import read_import_aliases
from outbox_mail.testing.deployment import Deployment

# Internal test machinery, which is in tests/support and not in the wheel.
REMOVED_MODULES = tuple(f"outbox_mail.testing.{name}" for name in ("cpu", "crash", "proxy", "random_mails", "soak"))
# Internal modules that were moved or removed, and have no alias.
REMOVED_MODULES += (
    "outbox_mail.cli.channels",
    "outbox_mail.cli.commands.channel_commands",
    "outbox_mail.django.addresses",
    "outbox_mail.django.mime",
    "outbox_mail.events.concurrency",
    "outbox_mail.events.destinations.event_loop",
    "outbox_mail.events.share",
    "outbox_mail.mail.templates.catalog_files",
    "outbox_mail.mail.templates.catalogs",
    "outbox_mail.mail.templates.css_cascade",
    "outbox_mail.mail.templates.css_rules",
    "outbox_mail.mail.templates.date_attributes",
    "outbox_mail.mail.templates.gettext_functions",
    "outbox_mail.mail.templates.hook",
    "outbox_mail.mail.templates.layout",
    "outbox_mail.mail.templates.locale_environment",
    "outbox_mail.operations.doctor.shared_broker",
    "outbox_mail.operations.doctor.template_usage",
    "outbox_mail.outbox.deliver.at_most_once",
    "outbox_mail.outbox.deliver.byte_budget",
    "outbox_mail.outbox.deliver.lanes",
    "outbox_mail.outbox.deliver.lock_monitor",
    "outbox_mail.outbox.deliver.memory_release",
    "outbox_mail.outbox.deliver.requeue_expiry",
    "outbox_mail.outbox.holds.provider_state_lock",
    "outbox_mail.outbox.policy.connections",
)
# Internal modules that moved without an alias, as patterns. Their names are looked up at the current path.
MOVED_MODULES = {
    r"destinations\.api$": "destinations.api.destination",
    r"destinations\.api_secrets": "destinations.http_secrets",
    r"destinations\.api_": "destinations.api.",
    r"events\.destinations\.application_database": "outbox.db.application_database",
    r"events\.destinations\.ssrf": "net.ssrf",
    r"operations\.feedback\.suppression_screen": "mail.suppression_screen",
    r"operations\.events\.delivery_ids": "operations.messages.delivery_ids",
    r"testing\.dev_stack": "dev",
}
# Internals without a successor or an alias, by their released module.
REMOVED_NAMES = {
    "outbox_mail.cli.acting": "cancel discard erase requeue",
    "outbox_mail.cli.commands.actions": (
        "build_filter bulk_command cancel discard erase read_owned_attachment_stores requeue warn_leftover_files"
    ),
    "outbox_mail.cli.commands.event_ids": "Reason",
    "outbox_mail.cli.commands.events": "skip",
    "outbox_mail.cli.commands.message_actions": (
        "cancel cancel_events discard discard_events requeue requeue_events skip_events"
    ),
    "outbox_mail.cli.commands.preview": "Name send_test",
    "outbox_mail.cli.events": "skip",
    "outbox_mail.cli.options": "Destination ErrorCode EventType OrderingKey Provider Recipients Tag Template",
    "outbox_mail.cli.parsing": (
        "CHANNEL DATABASE_VARIABLE RESPONSE_TIMEOUT_SECONDS TEMPLATES_VARIABLE connect_database get_channel "
        "open_template_sources read_database_url read_default_locale read_setting"
    ),
    "outbox_mail.cli.previewing": "Name send_test",
    "outbox_mail.cli.values": "CHANNEL DATABASE_VARIABLE TEMPLATES_VARIABLE channel",
    "outbox_mail.console.search_filters": "FIELDS",
    "outbox_mail.console.searches": "FIELDS",
    "outbox_mail.django.composed": "ROW_BYTES",
    "outbox_mail.django.convert": "ROW_BYTES",
    "outbox_mail.http.sockets": "Sockets deadline_of_send",
    "outbox_mail.mail.providers.capability_check": "supports_all_recipients",
    "outbox_mail.mail.providers.smtp.connection_failures": "classify_handshake_failure",
    "outbox_mail.mail.providers.smtp.errors": "TooManyConnectionsError",
    "outbox_mail.mail.providers.smtp.oauth": "OAuthOptions",
    "outbox_mail.mail.providers.smtp.oauth_tokens": "TokenSource",
    "outbox_mail.mail.providers.smtp.refusals": "TooManyConnectionsError",
    "outbox_mail.mail.providers.smtp.tokens": "TokenSource",
    "outbox_mail.mail.templates.locale_filters": "is_known_locale",
    "outbox_mail.mail.templates.render_errors": "convert_html_error",
    "outbox_mail.dev.stack": "select_port",
    "outbox_mail.events.destinations.connections": "DeadlineSocket",
    "outbox_mail.net.http.request": "InvalidRequestError",
    "outbox_mail.net.http.sockets": "DeadlineBackend current_deadline",
    "outbox_mail.operations.doctor.database": "check_connections",
    "outbox_mail.operations.doctor.delivery": "check_listen_notify",
    "outbox_mail.operations.doctor.erasures": "CHECKS",
    "outbox_mail.operations.doctor.events": "assess_destinations",
    "outbox_mail.operations.privacy.erasure_plan": "find_events_for_person",
    "outbox_mail.operations.revisions": "versions",
    "outbox_mail.operations.schema.search_path": "build_set_search_path_sql",
    "outbox_mail.operations.templates.lint": "MAX_SUBJECT_CHARS",
    "outbox_mail.outbox.claim_conditions": (
        "IS_REPORTED ON_HOLD_CONFLICT build_active_hold_ids_sql build_blocking_hold_sql build_hold_is_active_sql "
        "build_hold_matches_sql build_provider_holds_sql build_published_per_provider_sql "
        "build_seconds_until_maintenance_sql"
    ),
    "outbox_mail.outbox.columns": (
        "define_audit_log_table define_minute_stats_table define_ordering_sequence_table define_processes_table "
        "define_provider_records_table define_relay_state_table"
    ),
    "outbox_mail.outbox.conditions": "last_accepted out_by_route",
    "outbox_mail.outbox.deliver.breakers": "P",
    "outbox_mail.outbox.deliver.delivery": "Following Met NextIdSupplier RateLimitHit",
    "outbox_mail.outbox.deliver.dispatch": "CallObserver Sent",
    "outbox_mail.outbox.deliver.hung_calls": "start_hung_call_monitors",
    "outbox_mail.outbox.deliver.job": "JobSource",
    "outbox_mail.outbox.deliver.message_queue": "UNKNOWN_LANE",
    "outbox_mail.outbox.deliver.rate_limiter": "Lane",
    "outbox_mail.outbox.deliver.slots": "share_of",
    "outbox_mail.outbox.deliver.thread_pool": "QUEUED_PER_THREAD",
    "outbox_mail.outbox.due": "BROKER_LOST free_out",
    "outbox_mail.outbox.holds.parking": "list_held_providers release_held_messages",
    "outbox_mail.outbox.holds.provider_records": "refund_failed_attempts schedule_immediate_retries",
    "outbox_mail.outbox.holds.throttle": (
        "CATCH_UP_SECONDS MAX_PUBLISHED_PER_ROUTE MAX_RATE RATE_GROWTH RELEASE_RATE_FACTOR ROUTE_RATE_GROWTH "
        "build_release_rate_sql release_throttled_messages upsert_throttle"
    ),
    "outbox_mail.outbox.pace": "FASTEST GROWTH LONGEST_SECONDS ROUTE_GROWTH SHARE SURPLUS free_paced pace_hold pace_of",
    "outbox_mail.outbox.parked": "free_held",
    "outbox_mail.outbox.policy.failures": (
        "MAX_TRAIT_VALUES MEMORY_SECONDS RECENT_SECONDS REPEATS_WHILE_OPEN REPEATS_WHILE_OTHERS_RECOVER "
        "THROTTLE_SECONDS"
    ),
    "outbox_mail.outbox.policy.model": "RecentFailure",
    "outbox_mail.outbox.process_registry": "KILLED_AT count_worker_processes prune_stale_processes",
    "outbox_mail.outbox.processes": "KILLED_AT prune workers",
    "outbox_mail.outbox.provider_holds": (
        "Held attempts_in_doubt open_hold probe_failed probe_succeeded took_others win_probe"
    ),
    "outbox_mail.outbox.relay_queries": "BROKER_LOST mark_batch_for_republishing",
    "outbox_mail.outbox.relay_state": "lock_for_recovery lock_for_repair",
    "outbox_mail.outbox.retention": "in_batches remove_in_batches",
    "outbox_mail.outbox.transitions": "claim refund_attempts take_back",
    "outbox_mail.outbox.write.handles": "for_writing",
    "outbox_mail.outbox.write.hidden_values": "hide_values",
    "outbox_mail.outbox.write.insert": "NOTIFY_TEMPLATE RING",
    "outbox_mail.outbox.write.json_object": "dump_pydantic_models",
    "outbox_mail.outbox.write.redact": "redact_error",
    "outbox_mail.outbox.write.sessions": "get_write_bind_arguments",
    "outbox_mail.outbox.write.statements": "redact_error",
    "outbox_mail.testing.sqlite_outbox": "is_sqlite",
    "relay.backpressure": "MAX_AUTOMATIC_WINDOW",
    "relay.housekeeping": (
        "FIRST_FLOW FLOW_GROWTH INITIAL_RELEASE_RATE MAX_RELEASE_BATCH RELEASE_RATE_GROWTH THROTTLE_LINGER_SECONDS "
        "THROTTLE_SECONDS"
    ),
    "relay.recovery": "mark_all_for_republishing recover_from_broker_loss",
    "relay.repair": "repair",
}
PRINT_UNRESOLVED = """
import json, sys
import django
from django.conf import settings
apps = ["django.contrib.admin", "django.contrib.auth", "django.contrib.contenttypes", "outbox_mail.django"]
settings.configure(INSTALLED_APPS=apps)
django.setup()
from importlib import import_module
for path in json.load(sys.stdin):
    module, _, name = path.partition(":")
    try:
        getattr(import_module(module), name or "__name__")
    except (AttributeError, ImportError):
        print(path)
"""


def run_python(*arguments: str, stdin: str = "", folder: Path | None = None) -> str:
    result = subprocess.run(
        [sys.executable, *arguments],
        input=stdin,
        cwd=folder,
        env=os.environ | {"OUTBOX_MAIL_DATABASE_URL": "postgresql://unused@127.0.0.1/unused"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def find_defined_names(file: Path) -> Iterator[str]:
    for node in ast.parse(file.read_text()).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                yield from (name.id for name in ast.walk(target) if isinstance(name, ast.Name))


def list_import_paths(release: Path) -> Iterator[str]:
    """Yield each module of a release, and each of its top-level names as ``module:name``."""
    for package in ("outbox_mail", "relay", "tasks"):
        for file in sorted((release / package).rglob("*.py")):
            module = ".".join(file.relative_to(release).with_suffix("").parts).removesuffix(".__init__")
            for old, new in MOVED_MODULES.items():
                module = re.sub(old, new, module)
            if not module.startswith(REMOVED_MODULES):
                yield module
                yield from (f"{module}:{name}" for name in find_defined_names(file) if name[0] != "_")


def test_every_released_module_and_name_resolves(
    format_5_release: Path, format_8_release: Path, format_10_release: Path
) -> None:
    releases = (format_5_release, format_8_release, format_10_release)
    paths = sorted({path for release in releases for path in list_import_paths(release)})

    unresolved = run_python("-c", PRINT_UNRESOLVED, stdin=json.dumps([*paths, *read_import_aliases()])).split()

    assert len(paths) > 5000
    assert set(unresolved) == {f"{module}:{name}" for module, names in REMOVED_NAMES.items() for name in names.split()}


@pytest.mark.release
def test_modules_and_names_of_0_1_0_resolve(released: Path) -> None:
    lines = [line.split() for line in Path(__file__).with_name("removed_in_0_2_0.txt").read_text().splitlines()[1:]]
    paths = [path for path in list_import_paths(released) if [path.partition(":")[0]] not in lines]

    unresolved = run_python("-c", PRINT_UNRESOLVED, stdin=json.dumps(paths)).split()

    assert len(paths) > 1000
    removed_later = {f"{module}:{name}" for module, names in REMOVED_NAMES.items() for name in names.split()}
    assert set(unresolved) - removed_later == {f"{module}:{name}" for module, *names in lines for name in names}


def test_public_aliases_of_the_previous_release_resolve(previous_release: Path) -> None:
    program = """
import json
from outbox_mail.compat import read_import_aliases
print(json.dumps([alias.old for alias in read_import_aliases().values() if alias.is_public]))
"""
    paths = run_python("-c", program, folder=previous_release)

    assert "outbox_mail.http.answers" in json.loads(paths)
    assert run_python("-c", PRINT_UNRESOLVED, stdin=paths) == ""


def test_public_aliases_do_not_warn() -> None:
    paths = [alias.old for alias in read_import_aliases().values() if alias.is_public]

    assert "outbox_mail.http.answers" in paths
    assert run_python("-W", "error::DeprecationWarning:__main__", "-c", PRINT_UNRESOLVED, stdin=json.dumps(paths)) == ""


@pytest.fixture(scope="module")
def extended_copy(root: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a copy of the package with extra public and internal aliases in ``aliases.txt``."""
    folder = tmp_path_factory.mktemp("aliases")
    shutil.copytree(root / "outbox_mail", folder / "outbox_mail")
    with (folder / "outbox_mail/compat/aliases.txt").open("a") as table:
        table.write("outbox_mail.errors Internal=OutboxMailError Public=OutboxMailError!\n")
        table.write("outbox_mail.manifests Internal=Manifests\n")
    return folder


@pytest.mark.parametrize(
    ("old", "new", "warning_count"),
    [
        ("import outbox_mail.misspelt", "outbox_mail.text", 1),
        ("from outbox_mail import misspelt", "outbox_mail.text", 1),
        ("from outbox_mail.compat.legacy import redact_error", "outbox_mail.legacy:redact_error", 1),
        ("from outbox_mail.http import answers", "outbox_mail.net.http.response", 0),
        ("from outbox_mail.operations.holds import pause", "outbox_mail.operations.holds.pause_resume:pause", 0),
        (
            "from outbox_mail.operations.messages import list_messages",
            "outbox_mail.operations.messages.queries:list_messages",
            1,
        ),
        ("from outbox_mail.errors import Internal", "outbox_mail:OutboxMailError", 1),
        ("from outbox_mail.errors import Public", "outbox_mail:OutboxMailError", 0),
        ("from outbox_mail.manifests import Internal", "outbox_mail.manifests:Manifests", 1),
    ],
)
def test_old_import_returns_the_current_object(extended_copy: Path, old: str, new: str, warning_count: int) -> None:
    program = f"""
import pkgutil, warnings
with warnings.catch_warnings(record=True) as caught:
    {old} as old
assert old is pkgutil.resolve_name({new!r})
print(*(warning.category.__name__ for warning in caught))
"""
    # The default filters show the warning only if it is attributed to the importing line in __main__.
    assert run_python("-c", program, folder=extended_copy).split() == ["DeprecationWarning"] * warning_count


def test_current_imports_do_not_load_the_alias_table() -> None:
    program = "from outbox_mail import compat, manifests; print(compat.read_import_aliases.cache_info().currsize)"

    assert run_python("-c", program) == "0\n"


def test_aliases_do_not_apply_to_an_applications_package(tmp_path: Path) -> None:
    (tmp_path / "tasks").mkdir()
    for name in ("__init__", "periodic"):
        (tmp_path / f"tasks/{name}.py").touch()
    program = "import importlib.util, outbox_mail; print(importlib.util.find_spec('tasks.upkeep'))"

    assert run_python("-c", program, folder=tmp_path) == "None\n"


def test_released_path_runs_with_python_m(deployment: Deployment) -> None:
    deployment.start("relay.alone")

    deployment.wait_until(lambda: deployment.query("SELECT 1 FROM outbox_processes"))


def test_deprecated_import_is_an_error_in_this_suite() -> None:
    with pytest.raises(DeprecationWarning):
        import_module("outbox_mail.misspelt")
