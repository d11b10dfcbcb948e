"""Runs the shop in a thread, supervises and displays the processes, and checks the results."""

import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

from sqlalchemy import create_engine

from examples.demo.email_checks import Outcome, Row, check_emails, count_unfinished
from examples.demo.options import Options
from examples.demo.queries import fetch_audited_ids, fetch_queue_stats, fetch_rows
from examples.demo.scenario import Scenario
from examples.demo.services import DemoServices
from examples.demo.terminal_view import LiveView, PlainView, Snapshot, View

_TICK_SECONDS = 0.25
_LAST_MAILS = 4
_ENDLESS_KILL_EVERY_ORDERS = 20


class Run:
    """A single demo run. Call ``watch`` to run it, then ``check_results``."""

    def __init__(self, options: Options, services: DemoServices, interrupted: threading.Event) -> None:
        self.options = options
        self.services = services
        self.interrupted = interrupted
        self.engine = create_engine(services.sqlalchemy_url)
        self.scenario = Scenario(self.engine, services.files)
        self.problems: list[str] = []

    def watch(self) -> None:
        """Run the shop and supervise the processes until all deliveries finish or the user presses Ctrl-C."""
        self.scenario.open()
        view = self._create_view(self.services.addresses)
        closing = threading.Event()
        with ThreadPoolExecutor(1, thread_name_prefix="shop") as pool:
            try:
                # Schedule the ERP's maintenance first, because an event that is already claimed could arrive during it.
                for line in self.services.poll():
                    view.log(line)
                shop = pool.submit(self.scenario.play, self.options.orders, self.options.orders_per_second, closing)
                self._loop(view, shop.done)
            finally:
                closing.set()
                view.close()
        if error := shop.exception():
            self.problems.append(f"the shop stopped: {error}")
        self.engine.dispose()

    def check_results(self) -> Outcome:
        """Check this run's emails and events.

        After Ctrl-C, unfinished deliveries are excluded because the next run sends them. So are emails that an
        operator acted on, because the scenario cannot predict their results.
        """
        acted_on = fetch_audited_ids(self.services.connection)
        expectations = [expectation for expectation in self.scenario.expectations if expectation.id not in acted_on]
        rows = fetch_rows(self.services.connection, [expectation.id for expectation in expectations])
        accepted = self.services.mail_server.accepted()
        for id_ in self.services.left_over | acted_on:
            del accepted[id_]
        if self.interrupted.is_set():
            expectations = [expectation for expectation in expectations if not count_unfinished([expectation], rows)]
            finished = {expectation.id for expectation in expectations}
            accepted = Counter({id_: count for id_, count in accepted.items() if id_ in finished})
        outcome = check_emails(expectations, rows, accepted, copies_allowed=self.services.copies_allowed)
        self.services.receivers.marketplace.finish()
        outcome.destination_results = self.services.event_tracker.destination_results()
        outcome.problems.extend(problem for each in outcome.destination_results for problem in each.problems)
        if count := self.services.receivers.erp.requests_during_maintenance:
            outcome.problems.append(f"the ERP received {count} requests during maintenance")
        outcome.problems.extend(self.problems)
        return outcome

    def _loop(self, view: View, shop_is_done: Callable[[], bool]) -> None:
        begun_at = time.monotonic()
        to_kill = list(self.options.kill)
        while not self.interrupted.wait(_TICK_SECONDS):
            for line in self.services.poll():
                view.log(line)
            if to_kill and self.scenario.orders >= self._compute_kill_threshold(len(self.options.kill) - len(to_kill)):
                victim = to_kill.pop(0)
                view.log(f"kill -9 {victim}")
                self.services.kill(victim)
            view.show(self._take_snapshot())
            if not self.options.exit or not shop_is_done() or to_kill:
                continue
            mails, events = (
                count_unfinished(self.scenario.expectations, self._fetch_rows()),
                self.services.event_tracker.count_unfinished(),
            )
            if not mails and not events:
                return
            if time.monotonic() - begun_at > self.options.deadline_seconds:
                self.problems.append(
                    f"{mails} emails and {events} events are unfinished after {self.options.deadline_seconds:.0f} s"
                )
                return

    def _compute_kill_threshold(self, index: int) -> int:
        if self.options.orders is None:
            return _ENDLESS_KILL_EVERY_ORDERS * (index + 1)
        return self.options.orders * (index + 1) // (len(self.options.kill) + 1)

    def _fetch_rows(self) -> dict[UUID, Row]:
        return fetch_rows(self.services.connection, [expectation.id for expectation in self.scenario.expectations])

    def _take_snapshot(self) -> Snapshot:
        mails = self.services.mail_server.received()[: -_LAST_MAILS - 1 : -1]
        return Snapshot(
            orders=self.scenario.orders,
            enqueued=len(self.scenario.expectations),
            stats=fetch_queue_stats(self.services.connection),
            destinations=self.services.event_tracker.fetch_statuses(),
            processes=self.services.processes(),
            restarts=self.services.restarts(),
            last_mails=[(mail.header("To"), mail.header("Subject")) for mail in mails],
        )

    def _create_view(self, addresses: dict[str, str]) -> View:
        if sys.stdout.isatty() and not self.options.json:
            return LiveView(addresses)
        lines = PlainView()
        for name, address in addresses.items():
            lines.log(f"{name}: {address}")
        return lines
