"""What goes wrong in each incident, and the repairs that an operator makes without a command."""

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Any, Final
from unittest import mock
from uuid import UUID

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from outbox_mail.constants import WAITS_FOR_BROKER
from outbox_mail.mail.feedback.model import Feedback, FeedbackKind
from outbox_mail.mail.outbox import MAIL
from outbox_mail.operations.feedback.recording import record_feedback
from outbox_mail.outbox.signals import Claimed, DatabaseUnavailable, PublishFailed, Signal
from outbox_mail.testing.waiting import wait_until
from tests.support.incidents.installation import OTHER_TEMPLATE, OWN_ACCOUNT, TEMPLATE, Installation
from tests.support.incidents.tenants import LOGIN, TENANTS
from tests.support.leases import claim_message
from tests.support.read_only import make_database_read_only

Cause = Callable[[Installation], object]

MERCHANTS: Final = ("fern", "gale", "haze", "iris", "jade")
"""Five accounts, which is the smallest number that can show an outage."""
_SENDER_REJECTION: Final = b"553 5.7.1 <new@example.org>: Sender address rejected: not owned by user shop\r\n"
_SLOW_SECONDS: Final = 28
_OUTAGE_MINUTES: Final = 7


def keep_failing(site: Installation, *, own_servers: bool = True) -> None:
    """Let the probes and retries of three minutes happen, beside other traffic."""
    site.deliver()
    site.age(3)
    site.send_other_traffic(own_servers=own_servers)


def wait(minutes: int) -> Cause:
    """Return a step in which time passes and the services keep working."""

    def let_time_pass(site: Installation) -> None:
        site.deliver()
        site.age(minutes)
        site.deliver()

    return let_time_pass


# Pauses


def pause(*arguments: str, minutes: int, event: str = "") -> Cause:
    """Return a cause that runs a ``pause`` command, after which a message waits for ``minutes``."""

    def stage(site: Installation) -> None:
        site.run(*arguments)
        if event:
            site.emit(event)
        else:
            site.enqueue()
        site.deliver()
        site.age(minutes)
        site.send_other_traffic()

    return stage


def resume_template(site: Installation) -> None:
    site.run("resume", "template", TEMPLATE)


# Processes


def start_processes(site: Installation) -> None:
    site.running |= {"relay", "worker", "beat"}
    site.write_heartbeats()


def fall_behind(site: Installation) -> None:
    """The workers are alive, but have not reached three receipts for 40 minutes."""
    site.enqueue(3)
    site.age(40)


def fall_behind_and_resume(*target: str) -> Cause:
    """Return a cause in which receipts are late, and an operator then ends a pause that never covered them."""

    def stage(site: Installation) -> None:
        site.run("pause", *target, "--reason", "unrelated")
        fall_behind(site)
        site.run("resume", *target)

    return stage


def lose_process(kind: str) -> Cause:
    """Return a cause in which a process dies, and an email and an event then wait for ten minutes."""

    def stage(site: Installation) -> None:
        site.running.remove(kind)
        site.enqueue()
        site.emit("order.placed")
        site.deliver()
        site.age(10)

    return stage


def lose_one_of_two_workers(site: Installation) -> None:
    site.connection.execute("UPDATE outbox_processes SET started_at = now() - interval '1 hour'")
    site.connection.execute(
        """INSERT INTO outbox_processes (name, kind, host, pid, details, started_at, progress_at)
            SELECT 'worker@second:1', kind, 'second', 1, details, started_at, now() - interval '5 min'
            FROM outbox_processes WHERE kind = 'worker'"""
    )
    site.send_other_traffic()


def recover_second_worker(site: Installation) -> None:
    site.connection.execute("UPDATE outbox_processes SET progress_at = now() + interval '1 hour' WHERE host = 'second'")


def _crash_while_sending(site: Installation, ids: Sequence[UUID]) -> None:
    for id_ in ids:
        assert claim_message(site.connection, MAIL, id_, provider=None)


def crash_without_beat(site: Installation) -> None:
    site.running.remove("beat")
    _crash_while_sending(site, site.enqueue())
    site.age(11)
    site.send_other_traffic()


def run_reaper(site: Installation) -> None:
    site.jobs.recover_stuck_messages()


def crash_repeatedly(site: Installation) -> None:
    """One email crashes a worker until it is given up, and takes two others with it the first time."""
    poison, *others = site.enqueue(3)
    _crash_while_sending(site, others)
    for _ in range(site.settings.max_reaps):
        _crash_while_sending(site, [poison])
        site.age(3)
        run_reaper(site)
        site.connection.execute("UPDATE email_messages SET due_at = now() WHERE status = 'PENDING'")
    site.send_other_traffic()


def stall_until_lease_expires(site: Installation) -> None:
    """A worker stalls after its claim, and continues when another worker has sent the email."""
    other_worker = site.build_pipelines()[MAIL.name]
    # Prometheus needs an earlier sample of this template's counter to see its increase.
    site.enqueue()
    site.deliver()
    site.scrape(1)
    stalled = site.enqueue(to="twice@example.com")

    def stall(signal: Signal) -> None:
        if isinstance(signal, Claimed) and stalled:
            id_ = stalled.pop()
            site.age(3)
            run_reaper(site)
            site.age(1)
            other_worker.deliver(id_)

    site.signals.subscribe(stall)
    site.deliver()
    assert site.smtp.copies["twice@example.com"] == 2


def stop_scraping(site: Installation) -> None:
    site.is_scraped = False


def start_scraping(site: Installation) -> None:
    site.is_scraped = True


def delay_urgent_email(site: Installation) -> None:
    """The server defers an urgent email, whose retry no worker has picked up a minute later."""
    _send_deferred_email(site, priority="high")
    site.age(1)


# PostgreSQL and Redis


def _scrape_while_repeating(site: Installation, signal_type: type[Signal]) -> None:
    """Scrape every minute, each time after a further error."""

    def count_errors() -> int:
        return sum(isinstance(signal, signal_type) for signal in list(site.emitted))

    for _ in range(_OUTAGE_MINUTES):
        site.scrape(1)
        wait_until(partial(lambda earlier: count_errors() > earlier, count_errors()), 120, what="another error")


def _allow_connections(site: Installation, *, allowed: bool) -> None:
    # PostgreSQL does not let a session close its own database to connections.
    with psycopg.connect(make_conninfo(site.url, dbname="postgres"), autocommit=True) as server:
        server.execute(f"ALTER DATABASE {site.connection.info.dbname} ALLOW_CONNECTIONS {allowed}")


def refuse_database_connections(site: Installation) -> None:
    site.enqueue()
    _allow_connections(site, allowed=False)
    site.stack.callback(_allow_connections, site, allowed=True)
    site.start_relay_thread()
    _scrape_while_repeating(site, DatabaseUnavailable)


def accept_database_connections(site: Installation) -> None:
    site.stop_relay_thread()
    _allow_connections(site, allowed=True)


def reject_writes(site: Installation) -> None:
    """The database has been read-only for 20 minutes, so no process has sent a heartbeat or recorded a result."""
    _crash_while_sending(site, site.enqueue())
    site.enqueue()
    site.emit("order.placed")
    site.running.clear()
    site.age(20)
    site.read_only.enter_context(make_database_read_only(site.url, end_sessions=True))


def accept_writes(site: Installation) -> None:
    site.read_only.close()
    start_processes(site)
    # Stand in for the worker, which has kept trying to record its result.
    site.connection.execute(
        "UPDATE email_messages SET status = 'SENT', sent_at = now(), locked_at = NULL WHERE status = 'SENDING'"
    )
    site.deliver()


def lock_events_table(site: Installation) -> None:
    """Another session takes the lock that CREATE INDEX takes, while email keeps being sent."""
    site.emit("order.placed")
    locker = site.stack.enter_context(closing(psycopg.connect(site.url)))
    locker.execute("LOCK outbox_event_deliveries IN SHARE MODE")
    site.values["PID"] = locker.info.backend_pid
    for _ in range(_OUTAGE_MINUTES):
        site.scrape(1)
        with pytest.raises(psycopg.errors.LockNotAvailable):
            site.build_relay().run_once()


def end_locking_session(site: Installation) -> None:
    site.connection.execute("SELECT pg_terminate_backend(%s, 60000)", [site.values["PID"]])


def stop_redis(site: Installation) -> None:
    server = site.use_redis()
    site.send_other_traffic()
    server.stop()
    site.enqueue()
    site.start_relay_thread()
    _scrape_while_repeating(site, PublishFailed)
    reported = "SELECT FROM outbox_processes WHERE kind = 'relay' AND doing = %s"
    wait_until(lambda: site.connection.execute(reported, [WAITS_FOR_BROKER]).rowcount, 120, what="the heartbeat")


def start_redis(site: Installation) -> None:
    site.stop_relay_thread()
    site.redis.start()


def flush_redis(site: Installation) -> None:
    server = site.use_redis()
    site.send_other_traffic()
    site.enqueue(3)
    site.build_relay().run_once()
    server.command("FLUSHALL")
    site.deliver()


# Email providers


def stop_provider(site: Installation) -> None:
    site.smtp.stop()
    site.enqueue(3)
    keep_failing(site)


def start_provider(site: Installation) -> None:
    site.smtp.start()


def revoke_password(site: Installation) -> None:
    site.smtp.behaviour.credentials = (LOGIN[0], "changed")
    site.smtp.drop_connections()
    site.enqueue(3)
    keep_failing(site)


def restore_password(site: Installation) -> None:
    site.smtp.behaviour.credentials = LOGIN


def stop_provider_for_maintenance(site: Installation) -> None:
    stop_provider(site)
    site.run("pause", "provider", "smtp", "--reason", "maintenance", "--until", "2h")


def reject_sender(site: Installation, *, number: int = 2, account: str | None = None, is_quiet: bool = False) -> None:
    """Enqueue emails from an address that the server has not verified. A quiet server gets no other email."""
    server = site.own_smtp if account in TENANTS else site.smtp
    site.age(5)
    for reader in range(number):
        recipient = f"subscriber{reader}@example.com"
        server.behaviour.replies[recipient] = _SENDER_REJECTION
        site.enqueue(to=recipient, sender="new@example.org", account=account)
    if is_quiet:
        wait(2)(site)
    else:
        keep_failing(site)


def reject_sender_of_five_accounts(site: Installation) -> None:
    """Five accounts use the shared provider, and send from the platform's own unverified address."""
    for reader, account in enumerate(MERCHANTS):
        recipient = f"subscriber{reader}@example.com"
        site.smtp.behaviour.replies[recipient] = _SENDER_REJECTION
        site.enqueue(to=recipient, sender="new@example.org", account=account)
        site.send_other_traffic()
    keep_failing(site)


def accept_all_email(site: Installation) -> None:
    site.smtp.behaviour.replies.clear()
    site.own_smtp.behaviour.replies.clear()


def slow_down_provider(site: Installation, *, account: str | None = None) -> None:
    """The server takes 28 s for each email, on a clock that jumps instead of waiting."""
    server = site.own_smtp if account in TENANTS else site.smtp
    read_clock, accept = time.monotonic, server.accept
    delays = []

    def accept_slowly(*arguments: Any) -> str:
        delays.append(_SLOW_SECONDS)
        return accept(*arguments)

    def read_jumping_clock() -> float:
        return read_clock() + sum(delays)

    site.stack.enter_context(mock.patch.object(time, "monotonic", read_jumping_clock))
    with mock.patch.object(server, "accept", accept_slowly):
        for _ in range(4):
            site.enqueue(3, account=account)
            site.deliver()
            site.scrape(4)


# Failed email


def refuse_recipients(site: Installation, *, number: int = 12, account: str | None = None) -> None:
    server = site.own_smtp if account in TENANTS else site.smtp
    for reader in range(number):
        recipient = f"employee{reader}@example.com"
        # An unknown mailbox would also be suppressed, and count as a hard bounce.
        server.behaviour.replies[recipient] = b"550 5.2.1 this mailbox accepts no email at present\r\n"
        site.enqueue(to=recipient, account=account)
    site.send_other_traffic()


def refuse_recipients_of_both_providers(site: Installation) -> None:
    """Neither provider has enough failures by itself."""
    refuse_recipients(site, number=6)
    refuse_recipients(site, number=6, account=OWN_ACCOUNT)


def refuse_recipients_among_many(site: Installation) -> None:
    """Twelve emails fail, while the other workers report 300 that were sent."""
    refuse_recipients(site)
    site.connection.execute("UPDATE outbox_minutes SET sent = sent + 300 WHERE channel = 'mail' AND provider = 'smtp'")


def refuse_recipients_earlier(site: Installation) -> None:
    refuse_recipients(site)
    site.age(20)
    site.send_other_traffic()


def expect_failures(**by_cause: int) -> Cause:
    """Return a step that checks how the gauge of recent failures divides them."""

    def check(site: Installation) -> None:
        [gauge] = [metric for metric in site.collect_metrics() if metric.name == "outbox_mail_failed_lately"]
        assert {sample.labels["cause"]: sample.value for sample in gauge.samples} == by_cause

    return check


def report_feedback(kind: FeedbackKind, number: int) -> Cause:
    def stage(site: Installation) -> None:
        recipients = [f"listed{reader}@example.com" for reader in range(number)]
        ids = [site.enqueue(to=recipient)[0] for recipient in recipients]
        site.values |= {"ID": ids[0], "ADDRESS": recipients[0]}
        site.send_other_traffic()
        feedback = [
            Feedback(event_key=str(id_), kind=kind, recipient=recipient, message_id=id_)
            for id_, recipient in zip(ids, recipients, strict=True)
        ]
        record_feedback(site.connection, "smtp", feedback)

    return stage


def push_broken_template(site: Installation, *, number: int = 2) -> None:
    # A push rejects a template that fails with its sample, so this one has none.
    for body in ("Hello {{ name }}", "Hello {{ 1 // 0 }}"):
        folder = site.write_template(TEMPLATE, body, "pushed")
        site.run("templates", "push", str(folder), "--reason", "release")
    site.restart_workers()
    site.enqueue(number)
    site.send_other_traffic()


def reload_templates(site: Installation) -> None:
    """Stand in for the seconds that a worker takes to notice a change."""
    site.restart_workers()


def omit_parameter(site: Installation) -> None:
    [site.values["ID"]] = site.enqueue(parameters={})
    site.send_other_traffic()


def make_parameter_optional(site: Installation) -> None:
    folder = site.write_template(TEMPLATE, "Hello")
    (folder / TEMPLATE / "template.toml").unlink()
    reload_templates(site)


def _send_deferred_email(site: Installation, **message: Any) -> None:
    site.smtp.behaviour.replies["waiting@example.com"] = b"451 4.3.0 local error\r\n"
    [site.values["ID"]] = site.enqueue(to="waiting@example.com", **message)
    site.deliver()
    accept_all_email(site)


def defer_email(site: Installation) -> None:
    _send_deferred_email(site)
    # Only a command can end this retry delay, however slow the machine is.
    site.connection.execute("UPDATE email_messages SET due_at = now() + interval '1 hour' WHERE status = 'PENDING'")
    site.send_other_traffic()


def block_ordering_key(site: Installation) -> None:
    [site.values["BLOCKER"]] = site.enqueue(ordering_key="customer:7", template=OTHER_TEMPLATE)
    site.connection.execute(
        "UPDATE email_messages SET due_at = now() + interval '1 day' WHERE id = %s", [site.values["BLOCKER"]]
    )
    [site.values["ID"]] = site.enqueue(ordering_key="customer:7")
    site.deliver()
    site.age(70)
    site.send_other_traffic()


def cancel_blocking_email(site: Installation) -> None:
    site.run("cancel", str(site.values["BLOCKER"]), "--reason", "blocks later email")


# Accounts


def break_accounts(number: int, *, how: str, event: str = "", others_succeed: bool = False) -> Cause:
    """Return a cause in which accounts are ``"unreachable"`` or have ``"wrong credentials"``."""

    def stage(site: Installation) -> None:
        accounts = MERCHANTS[:number]
        if how == "unreachable":
            port = site.reserve_closed_port()
            site.add_tenants(*accounts, smtp_port=port, store_port=port)
        elif event:
            site.add_tenants(*accounts)
            site.store.responders |= dict.fromkeys(accounts, lambda _: 401)
        else:
            site.add_tenants(*accounts, password="outdated")
        for account in accounts:
            if event:
                site.emit(event, account=account)
            else:
                site.enqueue(account=account)
        keep_failing(site, own_servers=False)
        if others_succeed:
            site.send_other_traffic()

    return stage


def retry_dead_accounts(*command: str, event: str = "", others_succeed: bool = True) -> Cause:
    """Return a cause in which an operator retries five accounts that have been unreachable for two days."""

    def stage(site: Installation) -> None:
        break_accounts(5, how="unreachable", event=event, others_succeed=others_succeed)(site)
        site.age(2 * 24 * 60)
        site.run(*command)
        keep_failing(site, own_servers=False)

    return stage


def revoke_token_of_busy_account(site: Installation) -> None:
    """One account's store answers 401 to a stream of events, while another account's store accepts its own."""
    site.add_tenants(MERCHANTS[0])
    site.emit("stock.changed", account=MERCHANTS[0])
    site.deliver()
    site.store.responders[MERCHANTS[0]] = lambda _: 401
    for _ in range(3):
        for _ in range(8):
            site.emit("stock.changed", account=MERCHANTS[0])
        site.send_other_traffic()
        site.age(7)
    site.send_other_traffic()


def repair_accounts(site: Installation) -> None:
    site.add_tenants(*MERCHANTS)
    site.store.responders.clear()


def leave_breaker_behind(site: Installation) -> None:
    """A held tenant leaves, and its email is cancelled."""
    break_accounts(1, how="wrong credentials")(site)
    site.run("cancel", "--account", MERCHANTS[0], "--reason", "left", "--yes")
    site.deliver()
    assert _count_breakers(site) == 1
    assert not site.run("status", "--json").json["holds"]


def apply_retention(site: Installation) -> None:
    site.age(100 * 24 * 60)
    site.jobs.apply_retention()
    assert _count_breakers(site) == 0


def _count_breakers(site: Installation) -> int:
    return site.connection.execute("SELECT FROM outbox_holds WHERE kind = 'breaker'").rowcount


# Event destinations


def stop_erp(site: Installation) -> None:
    site.erp.stop()
    site.emit("order.placed")
    keep_failing(site)


def start_erp(site: Installation) -> None:
    site.erp.start()


def revoke_erp_secret(site: Installation) -> None:
    site.erp.responders["erp"] = lambda _: 401
    for _ in range(5):
        site.emit("order.placed")
    if site.has_accounts:
        # One account's failures never describe a shared destination.
        site.emit("order.placed", account=OWN_ACCOUNT)
    keep_failing(site)


def repair_erp(site: Installation) -> None:
    site.erp.responders.clear()


def fail_one_event(site: Installation) -> None:
    """The ERP answers 503 to one event for 20 minutes, and accepts the others."""
    id_ = site.values["ID"] = site.emit("order.placed")
    site.erp.responders["erp"] = lambda event: 503 if event["id"] == str(id_) else 202
    site.deliver()
    site.age(20)
    site.send_other_traffic()


def reject_event(site: Installation) -> None:
    id_ = site.values["ID"] = site.emit("order.placed", entity=4242)
    site.erp.responders["erp"] = lambda event: 422 if event["id"] == str(id_) else 202
    site.emit("order.paid", entity=4242)
    site.send_other_traffic()


def leave_sync_change(site: Installation) -> None:
    """A trigger has recorded a change, and no worker has handled it for ten minutes."""
    site.connection.execute(
        """INSERT INTO outbox_sync_changes (destination, kind, account, path, type, value, is_bulk, created_at)
        VALUES ('erp', 'order', '', '', 'saved', '42', false, now() - interval '10 min')"""
    )


def drain_sync_changes(site: Installation) -> None:
    site.connection.execute("DELETE FROM outbox_sync_changes")


def requeue_event(site: Installation) -> None:
    site.run("events", "requeue", str(site.values["ID"]), "--destination", "erp", "--reason", "fixed")
