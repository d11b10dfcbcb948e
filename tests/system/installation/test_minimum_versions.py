"""Every runtime extra works with the lowest versions that pyproject.toml allows."""

import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.support.pythons import OLDEST_PYTHON, find_python
from tests.system.installation.environments import PROJECT, ROOT, UV, create_environment, run_command

EXTRAS = PROJECT["optional-dependencies"]
RUNTIME_EXTRAS = sorted(EXTRAS.keys() - {"dev", "docs"})
TESTS_BY_EXTRA = {
    "cli": [
        "integration/cli/test_commands.py",
        "system/hostile/test_database_urls.py",
        "system/hostile/test_telemetry.py",
        "integration/templates/test_html_postprocessing.py",
        "integration/templates/test_locale_filters.py",
        "integration/attachments/test_stores.py::test_invalid_store_url_fails_startup",
        "unit/telemetry/test_traces.py",
        "unit/telemetry/test_metrics.py",
        "unit/addresses/test_addresses.py",
        "unit/templates/test_inline_css.py",
        "integration/delivery/test_database_timeouts.py",
        "system/operations/test_migrate.py::test_unresponsive_server_aborts_migration",
        "integration/inbox/test_commit.py::test_an_async_consumer_recovers_from_a_silent_database",
        "integration/test_secret_rotation.py",
        "unit/cli/test_help_pages.py",
        "unit/config/test_settings.py",
    ],
    "service": [
        "integration/end_to_end/test_email.py::test_committed_row_is_sent_exactly_once",
        "system/events/test_end_to_end.py::test_destinations_receive_matching_events",
        "integration/end_to_end/test_email.py::test_deferred_recipient_is_retried_by_countdown",
        "system/tasks/test_processes.py::test_worker_allows_inspection_but_no_remote_control",
        "integration/tasks/test_broker_versions.py",
        "system/tasks/test_broker_versions.py",
        "system/deployment/test_sentinel.py::test_delivery_continues_after_master_failover",
        "system/tasks/test_beat.py",
        "system/tasks/test_hosted.py::test_outage_during_a_send_does_not_delay_the_replacement_of_a_process",
        "system/tasks/test_error_reporting.py::test_refused_error_report_causes_no_further_report",
        "system/tasks/test_task_results.py::test_result_gives_every_outcome_with_failures_first",
        "system/tasks/test_limits.py::test_processes_use_their_share_during_redis_outage",
        "system/tasks/test_redis_users.py::test_delivery_flower_and_doctor_work_under_acl",
        "integration/relay/test_publishing.py::test_round_of_2000_rows_is_one_statement_and_one_pipeline",
        "integration/relay/test_wakeup.py::test_notify_publishes_before_next_poll",
        "system/events/test_rabbitmq.py::test_broker_outage_preserves_order",
        "integration/events/test_redis_streams.py",
        "system/events/test_redis_streams.py",
        "system/tasks/test_broker_connections.py",
        "integration/broker",
        "unit/tasks/test_consumer.py::test_scheduled_callback_wakes_the_event_loop",
        "unit/tasks/test_internals.py",
    ],
    "http": [
        "integration/delivery/test_http_providers.py::test_accepted_email_stores_provider_id",
        "integration/destinations/test_api_destination.py",
        "integration/destinations/test_api_login.py",
    ],
    "kafka": ["system/events/test_kafka.py"],
    "ses": ["integration/providers/test_credentials.py"],
    "oauth": ["integration/smtp/test_oauth.py::test_service_account_signs_for_the_mailbox"],
    "schema": ["integration/events/test_event_types.py", "system/events/test_event_types.py"],
    "django-psycopg2": ["system/django/test_project.py::test_producer_project_needs_no_service_dependencies"],
    "django": [
        "system/django/test_project.py::test_run_delivers_email_with_the_project_settings",
        "system/django/test_project.py::test_django_and_cli_share_migration_state",
        "system/django/test_project.py::test_call_command_returns_output_and_raises_failures",
        "system/django/test_project.py::test_error_reports_reach_admins_without_the_database",
        "integration/django/test_instructions.py::test_connection_argument_is_refused",
        "integration/django/test_instructions.py::test_envelope_sender_and_tracking_reach_the_provider",
    ],
    "dkim": ["system/tasks/test_signing.py::test_every_attempt_is_signed_with_both_keys"],
    "encryption": ["integration/delivery/test_secrets.py::test_parameters_are_encrypted_until_sent"],
    "s3": ["system/attachments/test_s3.py"],
    "flower": [
        "system/tasks/test_processes.py::test_neither_logs_nor_flower_see_addresses_or_parameters",
        "system/tasks/test_flower_browser.py",
    ],
    "otlp": ["system/telemetry/test_exporters.py::test_failures_are_exported_without_content"],
    "sentry": ["system/telemetry/test_exporters.py::test_exceptions_are_reported_without_values"],
    "console": ["system/console/test_console.py"],
    "api": ["integration/api/test_api.py", "system/api"],
    "embedded": ["integration/embedded/test_dev.py", "system/embedded/test_dev.py"],
}
# Not the whole dev extra, because some of its packages require newer versions of the runtime dependencies.
TEST_TOOLS = [
    "aiosmtpd",
    "asyncpg",
    "dkimpy[ed25519]",
    "fakeredis[lua]",
    "flask-cors",
    "greenlet",
    "httpx2",
    "hypothesis",
    "moto[s3]",
    "playwright",
    "psycopg2-binary",
    "pytest-timeout",
    "trustme",
]
APPLICATION_EXTRAS = ["cli", "service", "django", "django-psycopg2"]
# The current releases on 28 June 2025. Move this date forward only to one that is at least 18 months ago.
OLD_RELEASES = {
    "alembic": "1.16.2",
    "amqp": "5.3.1",
    "babel": "2.17.0",
    "celery": "5.5.3",
    "click": "8.2.1",
    "css-inline": "0.15.0",
    "django": "5.2.3",
    "email-validator": "2.2.0",
    "fsspec": "2025.5.1",
    "idna": "3.10",
    "jinja2": "3.1.6",
    "kombu": "5.5.4",
    "lxml": "6.0.0",
    "markupsafe": "3.0.2",
    "opentelemetry-api": "1.34.1",
    "prometheus-client": "0.22.1",
    "psycopg": "3.2.9",
    "psycopg-pool": "3.2.6",
    "pydantic": "2.11.7",
    "pydantic-settings": "2.10.1",
    "python-rapidjson": "1.20",
    "redis": "6.2.0",
    "rich": "14.0.0",
    "sqlalchemy": "2.0.41",
    "tinycss2": "1.4.0",
    "typer": "0.16.0",
    "tzdata": "2025.2",
    "uuid-utils": "0.11.0",
}


def list_application_requirements() -> dict[str, list[Requirement]]:
    """Return the requirements that are installed beside an application's own pins, by package name."""
    lines = [*PROJECT["dependencies"], *(line for name in APPLICATION_EXTRAS for line in EXTRAS[name])]
    requirements: dict[str, list[Requirement]] = {}
    for requirement in map(Requirement, lines):
        if requirement.name != PROJECT["name"]:
            requirements.setdefault(requirement.name, []).append(requirement)
    return requirements


@pytest.mark.parametrize("name", list(list_application_requirements()))
def test_application_can_keep_an_old_release(name: str) -> None:
    for requirement in list_application_requirements()[name]:
        assert OLD_RELEASES[name] in requirement.specifier


def test_every_runtime_extra_has_tests() -> None:
    assert sorted(TESTS_BY_EXTRA) == RUNTIME_EXTRAS
    for tests in TESTS_BY_EXTRA.values():
        assert tests
        for file, _, function in (test.partition("::") for test in tests):
            path = ROOT / "tests" / file
            assert f"def {function}(" in path.read_text() if function else path.exists(), (file, function)


def resolve_minimum_versions() -> list[str]:
    """Return a pin for each runtime requirement, and assert that its declared minimum can be installed."""
    options = [
        "--resolution=lowest-direct",
        "--python",
        find_python(OLDEST_PYTHON),
        *(f"--extra={name}" for name in RUNTIME_EXTRAS),
    ]
    output = run_command(*UV, "pip", "compile", *options, "pyproject.toml", folder=ROOT)
    resolved = dict(re.findall(r"^(\S+)==(\S+)", output, re.MULTILINE))
    declared = [*PROJECT["dependencies"], *(line for name in RUNTIME_EXTRAS for line in EXTRAS[name])]
    pins, untested = [], {}
    for requirement in map(Requirement, declared):
        if (name := canonicalize_name(requirement.name)) != PROJECT["name"]:
            pins.append(f"{name}=={resolved[name]}")
            minimums = [Version(bound.version) for bound in requirement.specifier if bound.operator == ">="]
            if minimums != [Version(resolved[name])]:
                untested[str(requirement)] = resolved[name]
    assert not untested, f"Declare the lowest version that can be installed: {untested}"
    return pins


@pytest.mark.matrix
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("public_authorities")
def test_extras_work_with_minimum_versions(tmp_path: Path) -> None:
    project = f"--editable={ROOT}[{','.join(RUNTIME_EXTRAS)}]"
    python = find_python(OLDEST_PYTHON)
    programs = create_environment(tmp_path, project, *resolve_minimum_versions(), *TEST_TOOLS, python=python)
    tests = [f"tests/{test}" for name in RUNTIME_EXTRAS for test in TESTS_BY_EXTRA[name]]

    run_command(programs / "python", "-m", "pytest", "--quiet", "--tb=short", "--strict-skips", *tests, folder=ROOT)
