"""In each incident of the runbooks, ``status``, ``doctor``, the console and the alerts tell the same story.

Each row of ``INCIDENTS`` starts from a healthy installation. The test stages the incident, compares the reports,
follows the runbook, and compares them again. It then evaluates the shipped alert rules on the scrapes that it took.
"""

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import pytest

from outbox_mail.cli.commands import actions
from outbox_mail.mail.feedback.model import FeedbackKind
from tests.support.command_runner import COMMAND
from tests.support.fixtures.console import Browser
from tests.support.incidents import causes, runbooks
from tests.support.incidents.causes import MERCHANTS, Cause, break_accounts, pause, wait
from tests.support.incidents.installation import OTHER_TEMPLATE, OWN_ACCOUNT, SHARED_ACCOUNT, TEMPLATE, Installation
from tests.support.incidents.prometheus import RULES, get_alert_name
from tests.support.incidents.reports import read_console, read_doctor, read_status

HEALTHY: Final = "The outbox is healthy"
QUIET_MINUTES: Final = 20
"""How long the alerts must stay silent after an incident. A rule's window could otherwise make it fire late."""
WITHOUT_ACCOUNTS, WITH_ACCOUNTS = "without accounts", "with accounts"
BOTH: Final = (WITHOUT_ACCOUNTS, WITH_ACCOUNTS)
ACCOUNTS: Final = (WITH_ACCOUNTS,)


@dataclass(frozen=True)
class Run:
    """A step that runs one of the runbook's commands, as it is written there."""

    start: str
    """The first words after ``outbox-mail``, which select the command."""
    prints: str = ""
    """Text that the output must contain. It may have placeholders in braces, such as ``{ID}``."""
    exit_code: int = 0
    section: str = ""
    """The section that has the command, if the incident's own section links to another."""
    examples: Mapping[str, str] = field(default_factory=dict)
    """Replacements for the example values in the command."""


@dataclass(frozen=True)
class Incident:
    """A row of the table: what happens, what each report says about it, and how it ends."""

    name: str
    section: str
    """The title of the runbook's section."""
    cause: Cause
    alerts: Sequence[str]
    """Every alert that fires, without the prefix OutboxMail, and optionally with labels that it must have."""
    level: str
    """The level of the summary in ``status``, ``doctor`` and the console."""
    says: Sequence[str]
    """Phrases of that summary."""
    remedy: Sequence[Run | Cause]
    values: Mapping[str, str] = field(default_factory=dict)
    """The values of the runbook's placeholders."""
    setups: Sequence[str] = BOTH
    never_says: Sequence[str] = ()
    """Phrases that would be wrong conclusions in that summary."""
    doctor_adds: tuple[str, str] | None = None
    """The level and text of a finding that ``doctor`` has beyond the summary."""
    invisible: str = ""
    """Why ``status``, ``doctor`` and the console cannot report what an alert is about."""
    has_database: bool = True
    minutes: int = 16
    """How long Prometheus sees the incident's last scrape."""
    window_minutes: int = 0
    """How long a warning about a counter's increase may continue after the remedy."""
    stays_failed: int = 0
    """The number of messages that are still FAILED at the end."""
    release: Sequence[str] = ()
    """The setups that run only before a release."""


REQUEUE_SECTION: Final = "Requeue failed messages"
INVISIBLE_COUNTER: Final = "Only the process that saw it counts this, and the database keeps no total"


def requeue(code: str, number: int) -> list[Run]:
    return [
        Run("requeue --failed-since", code, section=REQUEUE_SECTION),
        Run("requeue --template", str(number), section=REQUEUE_SECTION, examples={"template_error": code}),
    ]


def accounts_held(name: str, cause: Cause, number: int, **changes: object) -> Incident:
    """Return a row in which accounts are held, and nobody is paged."""
    row = {
        "alerts": ["AccountsHeld"],
        "level": "ok",
        "says": ["1 account is held" if number == 1 else f"{number} accounts are held"],
        "doctor_adds": ("warning", MERCHANTS[0]),
        "remedy": [causes.repair_accounts, wait(6)],
        "values": {"NAME": MERCHANTS[0]},
        "setups": ACCOUNTS,
    }
    return Incident(name, "OutboxMailAccountsHeld", cause, **row | changes)


INCIDENTS: Final = (
    Incident(
        "maintenance hides a provider's outage",
        "OutboxMailMaintenance",
        causes.stop_provider_for_maintenance,
        alerts=['Maintenance{provider="smtp"}'],
        level="warning",
        says=["provider smtp is in maintenance"],
        remedy=[causes.start_provider, wait(121), wait(3)],
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "maintenance is forgotten",
        "OutboxMailMaintenanceOverdue",
        pause("pause", "template", TEMPLATE, "--reason", "maintenance", "--force", minutes=245),
        alerts=["Maintenance", f'MaintenanceOverdue{{template="{TEMPLATE}"}}'],
        level="problem",
        says=[f"template {TEMPLATE} is in maintenance", "1 email waiting"],
        remedy=[Run("status", "ayse"), Run("resume")],
        values={"SCOPE": "template", "NAME": TEMPLATE},
        minutes=245,
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "a pause is forgotten",
        "OutboxMailPausedForLong",
        pause("pause", "template", TEMPLATE, "--reason", "wrong prices", "--force", minutes=65),
        alerts=['PausedForLong{scope="template"}'],
        level="problem",
        says=[f"template {TEMPLATE} is paused", "1 email waiting"],
        remedy=[Run("status", "wrong prices"), Run("resume")],
        values={"SCOPE": "template", "NAME": TEMPLATE},
        minutes=65,
    ),
    Incident(
        "a pause of a destination is forgotten",
        "OutboxMailPausedForLong",
        pause("events", "pause", "destination", "erp", "--reason", "stocktaking", minutes=65, event="order.placed"),
        alerts=['PausedForLong{channel="events",scope="destination"}'],
        level="problem",
        says=["destination erp is paused", "2 events waiting"],
        remedy=[Run("events resume")],
        values={"SCOPE": "destination", "NAME": "erp"},
        minutes=65,
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "a pause of all events is forgotten",
        "OutboxMailPausedForLong",
        pause("events", "pause", "all", "--reason", "stocktaking", minutes=65, event="order.placed"),
        alerts=['PausedForLong{channel="events",scope="all"}'],
        level="problem",
        says=["is paused", "waiting"],
        remedy=[Run("events resume")],
        values={"SCOPE": "all", "NAME": ""},
        minutes=65,
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "maintenance of a destination is forgotten",
        "OutboxMailMaintenanceOverdue",
        pause("events", "pause", "destination", "erp", "--reason", "maintenance", minutes=245, event="order.placed"),
        alerts=['Maintenance{channel="events"}', 'MaintenanceOverdue{channel="events",destination="erp"}'],
        level="problem",
        says=["destination erp is in maintenance", "2 events waiting"],
        remedy=[Run("events resume")],
        values={"SCOPE": "destination", "NAME": "erp"},
        minutes=245,
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "the workers fall behind",
        "OutboxMailWaitsTooLong",
        causes.fall_behind,
        alerts=["WaitsTooLong"],
        level="problem",
        says=["3 emails are late"],
        remedy=[Run("doctor", "start more", 1, runbooks.INTRODUCTION), Run("status", "late", 0, runbooks.INTRODUCTION)],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "receipts are late, and an unrelated template is resumed",
        "OutboxMailWaitsTooLong",
        causes.fall_behind_and_resume("template", OTHER_TEMPLATE),
        alerts=["WaitsTooLong"],
        level="problem",
        says=["3 emails are late"],
        remedy=[],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "receipts are late, and an unrelated account is resumed",
        "OutboxMailWaitsTooLong",
        causes.fall_behind_and_resume("account", OWN_ACCOUNT),
        alerts=["WaitsTooLong"],
        level="problem",
        says=["3 emails are late"],
        remedy=[],
        setups=ACCOUNTS,
    ),
    Incident(
        "a worker crashes while beat is down",
        "OutboxMailStuckSending",
        causes.crash_without_beat,
        alerts=["StuckSending", 'ProcessMissing{kind="beat"}'],
        level="problem",
        says=["no beat is running", "stuck in SENDING"],
        remedy=[Run("health beat", "beat", 1), causes.start_processes, causes.run_reaper, wait(1), Run("health beat")],
    ),
    Incident(
        "PostgreSQL refuses connections",
        "OutboxMailUnseen",
        causes.refuse_database_connections,
        alerts=["Unseen", 'DatabaseErrors{process="relay"}'],
        level="problem",
        says=[],
        has_database=False,
        remedy=[causes.accept_database_connections],
        minutes=1,
        window_minutes=5,
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "the database is read-only",
        "OutboxMailDatabaseReadOnly",
        causes.reject_writes,
        alerts=["DatabaseReadOnly"],
        level="problem",
        says=["the database is read-only"],
        never_says=["is running", "heartbeat", "stuck", "late"],
        remedy=[Run("doctor", "Do not restart", 1), causes.accept_writes, Run("status", "healthy")],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "a table is locked",
        "OutboxMailDatabaseErrors",
        causes.lock_events_table,
        alerts=['DatabaseErrors{process="relay"}'],
        level="problem",
        says=["a lock on outbox_event_deliveries delays events"],
        remedy=[Run("doctor", "PostgreSQL process {PID}", 1), causes.end_locking_session],
        minutes=1,
        window_minutes=5,
        release=BOTH,
    ),
    Incident(
        "Prometheus scrapes nothing",
        "OutboxMailNotMeasured",
        causes.stop_scraping,
        alerts=["NotMeasured"],
        level="ok",
        says=[],
        invisible="The outbox works, and does not know whether Prometheus scrapes it",
        remedy=[causes.start_scraping],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "the worker dies",
        "OutboxMailProcessMissing",
        causes.lose_process("worker"),
        alerts=['ProcessMissing{kind="worker"}', "WaitsTooLong"],
        level="problem",
        says=["no worker is running", "1 email is late"],
        remedy=[Run("health", "worker", 1), causes.start_processes, Run("health")],
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "the relay stops working",
        "OutboxMailEventsNotRouted",
        causes.lose_process("relay"),
        alerts=["EventsNotRouted", 'ProcessMissing{kind="relay"}', "WaitsTooLong"],
        level="problem",
        says=["no relay is running", "1 email is late", "1 event waiting for a relay"],
        remedy=[Run("health relay", "relay", 1), Run("events routes", "erp"), causes.start_processes],
    ),
    Incident(
        "one of two workers goes silent",
        "A worker is missing",
        causes.lose_one_of_two_workers,
        alerts=[],
        level="warning",
        says=["1 of 2 workers sent no heartbeat"],
        remedy=[causes.recover_second_worker],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "Redis is down",
        "OutboxMailBrokerUnreachable",
        causes.stop_redis,
        alerts=["BrokerUnreachable"],
        level="problem",
        says=["Redis is not accepting tasks"],
        remedy=[causes.start_redis],
        minutes=1,
        window_minutes=15,
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "Redis is flushed",
        "OutboxMailBrokerLostContents",
        causes.flush_redis,
        alerts=["BrokerLostContents"],
        level="ok",
        says=[],
        invisible=INVISIBLE_COUNTER,
        remedy=[wait(1)],
        minutes=1,
        window_minutes=15,
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "the provider is down",
        "OutboxMailProviderHeld",
        causes.stop_provider,
        alerts=['ProviderHeld{provider="smtp",error_class="unavailable"}'],
        level="problem",
        says=["provider smtp is down", "4 emails waiting"],
        remedy=[Run("doctor", "smtp_connect_failed", 1), causes.start_provider, Run("resume provider NAME")],
        values={"NAME": "smtp"},
    ),
    Incident(
        "the provider rejects the password",
        "OutboxMailProviderHeld",
        causes.revoke_password,
        alerts=['ProviderHeld{provider="smtp",error_class="operator"}'],
        level="problem",
        says=["provider smtp is down", "4 emails waiting"],
        remedy=[Run("doctor", "535", 1), causes.restore_password, Run("resume provider NAME")],
        values={"NAME": "smtp"},
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "a From address is not verified",
        "OutboxMailOperatorsFault",
        causes.reject_sender,
        alerts=['OperatorsFault{error_code="smtp_553"}'],
        level="warning",
        says=["2 emails wait for a fix"],
        remedy=[Run("list", "subscriber1@example.com"), causes.accept_all_email, wait(3)],
        values={"CODE": "smtp_553"},
        setups=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "the From address that five accounts share is not verified",
        "OutboxMailOperatorsFault",
        causes.reject_sender_of_five_accounts,
        alerts=['OperatorsFault{error_code="smtp_553"}'],
        level="warning",
        says=["5 emails wait for a fix"],
        remedy=[Run("list", "subscriber1@example.com"), causes.accept_all_email, wait(3)],
        values={"CODE": "smtp_553"},
        setups=ACCOUNTS,
    ),
    Incident(
        "one account's From is not verified at a busy shared provider",
        "OutboxMailAccountsRejected",
        partial(causes.reject_sender, account=SHARED_ACCOUNT),
        alerts=['AccountsRejected{error_code="smtp_553"}'],
        level="warning",
        says=["2 emails wait for a fix", f"account {SHARED_ACCOUNT}"],
        remedy=[Run("list", "subscriber1@example.com"), causes.accept_all_email, wait(3)],
        values={"CODE": "smtp_553"},
        setups=ACCOUNTS,
    ),
    Incident(
        "one account's From is not verified at a quiet shared provider",
        "OutboxMailAccountsRejected",
        partial(causes.reject_sender, number=6, account=SHARED_ACCOUNT, is_quiet=True),
        alerts=['AccountsRejected{error_code="smtp_553"}', "AccountsHeld"],
        level="warning",
        says=["wait for a fix", f"account {SHARED_ACCOUNT}", "1 account is held"],
        doctor_adds=("warning", f"including {SHARED_ACCOUNT}"),
        remedy=[Run("list", "subscriber1@example.com"), causes.accept_all_email, wait(3)],
        values={"CODE": "smtp_553"},
        setups=ACCOUNTS,
    ),
    Incident(
        "a From address is not verified at an account's own provider",
        "OutboxMailOperatorsFault",
        partial(causes.reject_sender, account=OWN_ACCOUNT),
        alerts=[],
        level="ok",
        says=[],
        remedy=[causes.accept_all_email, wait(3)],
        setups=ACCOUNTS,
    ),
    Incident(
        "many emails fail",
        "OutboxMailManyFailures",
        causes.refuse_recipients,
        alerts=["ManyFailures"],
        level="problem",
        says=["12 emails failed"],
        remedy=[Run("status", "recipients_refused"), causes.accept_all_email, *requeue("recipients_refused", 12)],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "many emails fail at an account's own provider",
        "OutboxMailManyFailures",
        partial(causes.refuse_recipients, account=OWN_ACCOUNT),
        alerts=["ManyFailures"],
        level="warning",
        says=["12 emails failed", "own provider"],
        remedy=[
            causes.expect_failures(account=12),
            Run("doctor", f"12 at accounts' own providers ({OWN_ACCOUNT})"),
            causes.accept_all_email,
            *requeue("recipients_refused", 12),
        ],
        setups=ACCOUNTS,
    ),
    Incident(
        "failures at the shared and own providers add up",
        "OutboxMailManyFailures",
        causes.refuse_recipients_of_both_providers,
        alerts=["ManyFailures"],
        level="warning",
        says=["12 emails failed", "own provider"],
        remedy=[causes.expect_failures(account=6, recipient=6), wait(61)],
        stays_failed=12,
        setups=ACCOUNTS,
        release=ACCOUNTS,
    ),
    Incident(
        "a few of many emails fail",
        "OutboxMailManyFailures",
        causes.refuse_recipients_among_many,
        alerts=[],
        level="ok",
        says=["12 emails failed"],
        remedy=[wait(61)],
        stays_failed=12,
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "many emails failed 20 minutes ago",
        "OutboxMailManyFailures",
        causes.refuse_recipients_earlier,
        alerts=[],
        level="problem",
        says=["12 emails failed in the last hour"],
        remedy=[wait(41)],
        stays_failed=12,
        release=BOTH,
    ),
    Incident(
        "many emails bounce",
        "OutboxMailManyBounces",
        causes.report_feedback(FeedbackKind.HARD_BOUNCE, 11),
        alerts=['ManyBounces{kind="hard_bounce"}'],
        level="warning",
        says=["many emails bounce"],
        remedy=[
            Run("list --feedback bounced", "listed0@example.com"),
            Run("pause template"),
            Run("suppressions remove"),
            wait(16),
            causes.resume_template,
        ],
        values={"NAME": TEMPLATE},
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "many recipients complain",
        "OutboxMailManyBounces",
        causes.report_feedback(FeedbackKind.COMPLAINT, 4),
        alerts=['ManyBounces{kind="complaint"}'],
        level="warning",
        says=["reported as spam"],
        remedy=[Run("list --feedback bounced", "listed0@example.com", examples={"bounced": "complained"}), wait(16)],
        release=BOTH,
    ),
    Incident(
        "a broken template is pushed",
        "OutboxMailTemplateFails",
        causes.push_broken_template,
        alerts=[f'TemplateFails{{template="{TEMPLATE}"}}'],
        level="warning",
        says=["2 emails failed", "template_error"],
        remedy=[
            Run("pause template"),
            Run("templates check", "has no sample"),
            Run("templates activate"),
            causes.reload_templates,
            Run("resume template"),
            *requeue("template_error", 2),
        ],
        values={"NAME": TEMPLATE, "VERSION": "1"},
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "the application omits a parameter",
        "OutboxMailProducerFails",
        causes.omit_parameter,
        alerts=[f'ProducerFails{{template="{TEMPLATE}"}}'],
        level="warning",
        says=["1 email failed", "parameter_missing"],
        remedy=[Run("list", "parameter_missing"), causes.make_parameter_optional, *requeue("parameter_missing", 1)],
        values={"NAME": TEMPLATE},
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "a stalled worker sends a duplicate",
        "OutboxMailDuplicateSent",
        causes.stall_until_lease_expires,
        alerts=[f'DuplicateSent{{template="{TEMPLATE}"}}'],
        level="ok",
        says=[],
        invisible=INVISIBLE_COUNTER,
        remedy=[],
        minutes=1,
        window_minutes=60,
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "an email keeps crashing workers",
        "OutboxMailLeasesRunOut",
        causes.crash_repeatedly,
        alerts=["LeasesRunOut"],
        level="ok",
        says=["1 email failed"],
        invisible=INVISIBLE_COUNTER,
        remedy=[Run("list", "poison"), wait(61)],
        minutes=6,
        window_minutes=15,
        stays_failed=1,
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "the provider is slow",
        "OutboxMailProviderSlow",
        causes.slow_down_provider,
        alerts=['ProviderSlow{provider="smtp"}'],
        level="warning",
        says=["provider smtp averaged"],
        remedy=[wait(16)],
        minutes=1,
        window_minutes=10,
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "an account's own provider is slow",
        "OutboxMailProviderSlow",
        partial(causes.slow_down_provider, account=OWN_ACCOUNT),
        alerts=[],
        level="ok",
        says=[],
        remedy=[],
        minutes=1,
        setups=ACCOUNTS,
        release=ACCOUNTS,
    ),
    Incident(
        "five accounts cannot reach their mail servers",
        "An outage of accounts",
        break_accounts(5, how="unreachable"),
        alerts=['ProviderHeld{provider="account"}', "AccountsHeld"],
        level="problem",
        says=["provider account is down"],
        remedy=[causes.repair_accounts, Run("resume provider account")],
        setups=ACCOUNTS,
    ),
    Incident(
        "five accounts cannot reach their stores",
        "An outage of accounts",
        break_accounts(5, how="unreachable", event="stock.changed"),
        alerts=['DestinationHeld{destination="store"}', "AccountsHeld"],
        level="problem",
        says=["destination store is down"],
        remedy=[causes.repair_accounts, Run("events resume destination")],
        values={"NAME": "store"},
        setups=ACCOUNTS,
    ),
    accounts_held("four accounts cannot reach their mail servers", break_accounts(4, how="unreachable"), 4),
    accounts_held(
        "four accounts cannot reach their stores",
        break_accounts(4, how="unreachable", event="stock.changed"),
        4,
        release=ACCOUNTS,
    ),
    accounts_held(
        "five accounts have wrong passwords", break_accounts(5, how="wrong credentials"), 5, release=ACCOUNTS
    ),
    accounts_held(
        "five accounts have wrong tokens", break_accounts(5, how="wrong credentials", event="stock.changed"), 5
    ),
    accounts_held(
        "five accounts cannot reach their mail servers, but another can",
        break_accounts(5, how="unreachable", others_succeed=True),
        5,
        release=ACCOUNTS,
    ),
    accounts_held(
        "five accounts cannot reach their stores, but another can",
        break_accounts(5, how="unreachable", event="stock.changed", others_succeed=True),
        5,
        release=ACCOUNTS,
    ),
    accounts_held(
        "an operator retries five accounts whose mail servers are long gone",
        causes.retry_dead_accounts("resume", "provider", "account"),
        5,
    ),
    accounts_held(
        "an operator retries five accounts whose stores are long gone",
        causes.retry_dead_accounts("events", "resume", "destination", "store", event="stock.changed"),
        5,
        release=ACCOUNTS,
    ),
    Incident(
        "an operator retries five accounts during their outage",
        "An outage of accounts",
        causes.retry_dead_accounts("resume", "provider", "account", others_succeed=False),
        alerts=['ProviderHeld{provider="account"}', "AccountsHeld"],
        level="problem",
        says=["provider account is down"],
        remedy=[causes.repair_accounts, Run("resume provider account")],
        setups=ACCOUNTS,
        release=ACCOUNTS,
    ),
    accounts_held(
        "an account corrects its password and is resumed",
        break_accounts(1, how="wrong credentials"),
        1,
        remedy=[
            Run("doctor", MERCHANTS[0]),
            Run("doctor --account", "535", 1),
            causes.repair_accounts,
            Run("resume account"),
        ],
    ),
    accounts_held(
        "an account corrects its token and is resumed",
        break_accounts(1, how="wrong credentials", event="stock.changed"),
        1,
        remedy=[Run("doctor --account", "http_401"), causes.repair_accounts, Run("events resume account")],
        release=ACCOUNTS,
    ),
    accounts_held(
        "a busy tenant's token is revoked",
        causes.revoke_token_of_busy_account,
        1,
        remedy=[Run("doctor --account", "http_401"), causes.repair_accounts, Run("events resume account"), wait(3)],
    ),
    Incident(
        "a held account has left",
        "OutboxMailAccountsHeld",
        causes.leave_breaker_behind,
        alerts=[],
        level="ok",
        says=[],
        remedy=[causes.apply_retention],
        setups=ACCOUNTS,
    ),
    Incident(
        "a destination is down",
        "OutboxMailDestinationHeld",
        causes.stop_erp,
        alerts=['DestinationHeld{destination="erp"}'],
        level="problem",
        says=["destination erp is down", "2 events waiting"],
        remedy=[Run("events status", "connect_failed"), causes.start_erp, Run("events resume destination")],
        values={"NAME": "erp"},
    ),
    Incident(
        "a destination rejects the secret",
        "OutboxMailDestinationHeld",
        causes.revoke_erp_secret,
        alerts=['DestinationHeld{destination="erp"}'],
        level="problem",
        says=["destination erp is down (http_401)"],
        remedy=[Run("events status", "http_401"), causes.repair_erp, Run("events resume destination"), wait(3)],
        values={"NAME": "erp"},
        release=BOTH,
    ),
    Incident(
        "one event keeps failing",
        "OutboxMailDestinationLate",
        causes.fail_one_event,
        alerts=['DestinationLate{destination="erp"}'],
        level="problem",
        says=["1 event waiting for destination erp"],
        remedy=[
            Run("events list", "http_503"),
            causes.repair_erp,
            Run("events requeue", section="Retry a message immediately"),
        ],
        values={"NAME": "erp"},
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "a rejected event blocks its entity",
        "OutboxMailEntitiesBlocked",
        causes.reject_event,
        alerts=['EntitiesBlocked{destination="erp"}'],
        level="problem",
        says=["rejected events block 1 entity at destination erp"],
        remedy=[
            Run("events list", "http_422"),
            Run("events show", "http_422"),
            Run("doctor", "events requeue ID", 1),
            causes.repair_erp,
            causes.requeue_event,
        ],
        values={"NAME": "erp"},
        release=[WITHOUT_ACCOUNTS],
    ),
    Incident(
        "no worker handles a Sync's changes",
        "OutboxMailSyncMissesChanges",
        causes.leave_sync_change,
        alerts=['SyncMissesChanges{destination="erp",cause="backlog"}'],
        level="problem",
        says=["sync erp: 1 change waiting for a worker"],
        remedy=[Run("status", "sync_drain_failed"), Run("doctor", "sync_drain_failed", 1), causes.drain_sync_changes],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "urgent email is late",
        "Urgent email is late",
        causes.delay_urgent_email,
        alerts=[],
        level="warning",
        says=["urgent email is late"],
        remedy=[
            Run("status", "urgent email"),
            Run("list", "waiting@example.com"),
            Run("show", "recipients_deferred"),
            wait(16),
        ],
        release=[WITH_ACCOUNTS],
    ),
    Incident(
        "an email waits for its retry",
        "Retry a message immediately",
        causes.defer_email,
        alerts=[],
        level="ok",
        says=[],
        remedy=[Run("retry")],
        release=BOTH,
    ),
    Incident(
        "emails that wait for their retry are retried by a script",
        "Retry a message immediately",
        causes.defer_email,
        alerts=[],
        level="ok",
        says=[],
        remedy=[Run("list", examples={"smtp_451": "recipients_deferred"})],
        release=BOTH,
    ),
    Incident(
        "a postponed email blocks an ordering key",
        "An ordering key is stuck",
        causes.block_ordering_key,
        alerts=[],
        level="warning",
        says=["behind an earlier one with the same ordering key"],
        remedy=[Run("show", "{BLOCKER}"), causes.cancel_blocking_email],
        stays_failed=1,
        release=[WITH_ACCOUNTS],
    ),
)

TESTED_ELSEWHERE: Final = {
    "A provider is throttling": "tests/system/delivery/test_throttling.py",
    "A backup was restored": "tests/docs/test_backup_restore_runbook.py",
    "The database failed over": "tests/system/deployment/test_database_failover.py",
    "The ERP was restored from a backup": "tests/docs/test_erp_restore_runbook.py",
    "An event makes no progress": "tests/system/events/test_stalled_events.py",
    "Rotate a secret": "tests/system/tasks/test_secret_rotation.py",
}
"""The sections that have no alert, and that need real time or real processes."""


def list_cases() -> Iterator[object]:
    for incident in INCIDENTS:
        for setup in incident.setups:
            marks = [pytest.mark.release] if setup in incident.release else []
            yield pytest.param(incident, setup, id=f"{incident.name}, {setup}", marks=marks)


def list_runs() -> Iterator[tuple[str, Run]]:
    for incident in INCIDENTS:
        yield from ((step.section or incident.section, step) for step in incident.remedy if isinstance(step, Run))


@pytest.mark.skipif(not shutil.which("promtool"), reason="needs the package prometheus")
@pytest.mark.parametrize(("incident", "setup"), list(list_cases()))
def test_incident(incident: Incident, setup: str, connection, database_url, tmp_path, browse, monkeypatch) -> None:
    # The operator has a terminal, and answers yes.
    monkeypatch.setattr(actions, "confirm", lambda _question: None)
    with Installation(connection, database_url, tmp_path, has_accounts=setup == WITH_ACCOUNTS) as site:
        prometheus = site.prometheus
        site.send_other_traffic()
        assert (site.count_unfinished(), site.count_failed()) == (0, 0)
        site.scrape(QUIET_MINUTES)
        prometheus.expect_silence(QUIET_MINUTES, "before the incident")

        incident.cause(site)
        if incident.has_database:
            summary = check_reports(site, browse(), incident.level, incident.says, incident.doctor_adds)
            assert [phrase for phrase in incident.never_says if phrase in summary] == []
        else:
            check_reports_without_database(site, browse())
        site.scrape(incident.minutes)
        prometheus.expect_firing(incident.alerts, "during the incident")

        for step in incident.remedy:
            if isinstance(step, Run):
                run_runbook_command(site, incident, step)
            else:
                step(site)
        site.send_other_traffic()
        assert (site.count_unfinished(), site.count_failed()) == (0, incident.stays_failed)
        check_reports(site, browse(), "ok", [])
        site.scrape(incident.window_minutes + QUIET_MINUTES)
        prometheus.expect_silence(QUIET_MINUTES, "after the remedy")
        prometheus.expect_silence(incident.window_minutes + QUIET_MINUTES, "after the remedy", severity="critical")

    assert not (failures := prometheus.evaluate(tmp_path)), failures


def check_reports(
    site: Installation, console: Browser, level: str, phrases: Sequence[str], doctor_adds: tuple[str, str] | None = None
) -> str:
    """Check that the reports agree, and return their summary."""
    status, doctor, overview = read_status(site), read_doctor(site), read_console(site, console)
    doctor_level, finding = doctor_adds or (level, "")

    assert status.level == level, (status, doctor)
    assert overview.summary == status
    assert doctor.summary == (doctor_level, status.sentence), doctor.findings
    assert doctor.exit_code == (1 if doctor_level == "problem" else 0), doctor.findings
    assert finding in doctor.findings
    assert status.sentence.startswith(HEALTHY) == (level == "ok")
    if not phrases:
        assert status.sentence == f"{HEALTHY}."
    for phrase in phrases or [HEALTHY]:
        assert phrase.lower() in status.sentence.lower()
        assert phrase.lower() in overview.health_card.lower()
    return status.sentence


def check_reports_without_database(site: Installation, console: Browser) -> None:
    status, doctor = site.build_runner()("status"), read_doctor(site)

    assert status.code != 0
    assert "database" in status.err
    assert doctor.exit_code == 1
    assert "database: " in doctor.findings
    assert HEALTHY not in doctor.summary.sentence
    assert console.get("/").status_code == 503
    assert console.get("/status.json").status_code == 503


def run_runbook_command(site: Installation, incident: Incident, step: Run) -> None:
    values = {**incident.values, **site.values}
    command = runbooks.find_command(step.section or incident.section, step.start)
    for example, value in step.examples.items():
        assert example in command
        command = command.replace(example, value)
    command = runbooks.fill_in(command, values)
    runner = site.build_runner()
    site.write_heartbeats()

    if "\n" in command:
        environment = runner.build_environment(PATH=f"{COMMAND.parent}{os.pathsep}{os.environ['PATH']}")
        shell = ["bash", "-eo", "pipefail", "-c", command]
        done = subprocess.run(shell, cwd=site.folder, env=environment, capture_output=True, text=True, check=False)
        code, output = done.returncode, done.stdout + done.stderr
    else:
        with site.delivering() if "--first" in command else nullcontext():
            result = runner(*shlex.split(command)[1:])
        code, output = result.code, result.out + result.err

    assert code == step.exit_code, f"{command}\n{output}"
    assert step.prints.format(**values) in output, command
    if "--rate" in command:
        # The requeued emails become due one after another.
        site.age(1)


def test_every_alert_has_a_row_that_runs_for_every_change() -> None:
    fired = {get_alert_name(alert) for row in INCIDENTS if {*row.setups} - {*row.release} for alert in row.alerts}

    assert fired == RULES.keys()


def test_every_section_has_a_row_or_a_test_of_its_own(root) -> None:
    staged = {incident.section for incident in INCIDENTS} | {section for section, _ in list_runs()}

    assert runbooks.COMMANDS.keys() - staged == TESTED_ELSEWHERE.keys()
    assert [path for path in TESTED_ELSEWHERE.values() if not (root / path).exists()] == []


def test_every_command_of_the_staged_sections_is_run() -> None:
    run = {(section, runbooks.find_command(section, step.start)) for section, step in list_runs()}
    written = {(section, command) for section, commands in runbooks.COMMANDS.items() for command in commands}

    assert {(section, command) for section, command in written - run if section not in TESTED_ELSEWHERE} == set()


def test_an_alert_that_no_report_shows_has_an_explanation() -> None:
    unreported = {row.name for row in INCIDENTS if row.alerts and row.level == "ok" and not row.doctor_adds}

    assert unreported == {row.name for row in INCIDENTS if row.invisible}
