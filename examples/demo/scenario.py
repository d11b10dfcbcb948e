"""The shop's activity during the demo, and the expected result of each email."""

import random
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from uuid import uuid4

from sqlalchemy import Engine, select
from sqlalchemy.orm import Session

from examples.demo.expectations import Expectation, FinalState
from examples.shop.accounts import request_password_reset
from examples.shop.checkout import CartLine, PaymentDeclinedError, cancel, checkout, ship
from examples.shop.models import Base, Customer
from examples.shop.reports import send_monthly_report
from outbox_mail import Recipient

_ORDERS_PER_SPECIAL_CASE = 6
_CUSTOMERS = (
    ("Ayşe Yılmaz", "ayse.yilmaz@posta.example", "tr"),
    ("Mehmet Öztürk", "mehmet@ozturk.example", "tr-TR"),
    ("Grace Hopper", "grace@navy.example", "en"),
    ("Çağrı Şahin", "cagri.sahin@posta.example", "tr"),
    ("Lovelace, Ada", "ada@engine.example", "en-GB"),
    ("Zoë Müller", "zoe@straße.example", "en"),
    ("Bob Martin", "bob+shop@mail.example", "en"),
)
_ARTICLES = (
    CartLine("Pour-over coffee set", 1, 3990),
    CartLine("Enamel mug, blue", 2, 1450),
    CartLine("Notebook, dotted, A5", 3, 990),
    CartLine("Linen tea towel", 2, 1200),
    CartLine("Salt & pepper mill <walnut>", 1, 5400),
)


@dataclass
class Scenario:
    """Simulates shop activity and appends to ``expectations``, which other threads may safely read."""

    engine: Engine
    files: Path
    expectations: list[Expectation] = field(default_factory=list)
    orders: int = 0
    _random: random.Random = field(default_factory=lambda: random.Random(2))

    def open(self) -> None:
        """Create any missing shop tables and customers."""
        Base.metadata.create_all(self.engine)
        with Session(self.engine) as session, session.begin():
            known = set(session.scalars(select(Customer.email)))
            session.add_all(
                Customer(name=name, email=email, locale=locale)
                for name, email, locale in _CUSTOMERS
                if email not in known
            )

    def play(self, orders: int | None, per_second: float, stopped: threading.Event) -> None:
        """Place ``orders`` orders (unlimited if None) at the given rate, interleaved with the special cases.

        Every special case runs at least once unless ``stopped`` is set first.
        """
        cases: list[Callable[[Session], None]] = [
            self._reset_password,
            self._decline_payment,
            self._order_with_refused_address,
            self._order_with_greylisted_address,
            self._ship_without_tracking,
            self._send_report,
        ]
        played = 0
        while not stopped.wait(1 / per_second) and (orders is None or self.orders < orders):
            with Session(self.engine) as session:
                self._place_order(session)
            if self.orders % _ORDERS_PER_SPECIAL_CASE == 0 and (orders is None or played < len(cases)):
                with Session(self.engine) as session:
                    cases[played % len(cases)](session)
                played += 1
        for case in cases[played:]:
            if not stopped.is_set():
                with Session(self.engine) as session:
                    case(session)

    def _pick_customer(self, session: Session) -> Customer:
        email = self._random.choice(_CUSTOMERS)[1]
        return session.scalars(select(Customer).where(Customer.email == email)).one()

    def _build_cart(self) -> list[CartLine]:
        return self._random.sample(_ARTICLES, self._random.randint(1, 4))

    def _place_order(self, session: Session) -> None:
        customer = self._pick_customer(session)
        currency = "TRY" if customer.locale.startswith("tr") else "EUR"
        placed = checkout(session, customer, self._build_cart(), currency=currency)
        session.commit()
        self.orders += 1
        self.expectations.append(Expectation(placed.confirmation_id, "order confirmed"))
        if self.orders % 4 == 0:
            number = f"{self._random.randrange(10**9):09d}"
            shipped = ship(
                session,
                placed.order,
                {"carrier": "Yurtiçi", "number": number, "url": f"https://track.shop.example/{number}"},
            )
            session.commit()
            self.expectations.append(Expectation(shipped, "order shipped"))
        elif self.orders % 5 == 0:
            cancel(session, placed.order, "changed their mind")
            session.commit()

    def _reset_password(self, session: Session) -> None:
        id_ = request_password_reset(session, self._pick_customer(session))
        session.commit()
        self.expectations.append(Expectation(id_, "password code (urgent)"))

    def _decline_payment(self, session: Session) -> None:
        try:
            checkout(session, self._pick_customer(session), self._build_cart(), card_ok=False)
        except PaymentDeclinedError as declined:
            session.rollback()
            self.expectations.append(Expectation(declined.confirmation_id, "order rolled back", FinalState.ROLLED_BACK))

    def _order_with_refused_address(self, session: Session) -> None:
        placed = checkout(session, self._create_customer(session, "refused"), self._build_cart())
        session.commit()
        self.expectations.append(
            Expectation(placed.confirmation_id, "refused address (550)", FinalState.FAILED, "recipients_refused")
        )

    def _order_with_greylisted_address(self, session: Session) -> None:
        placed = checkout(session, self._create_customer(session, "greylisted"), self._build_cart())
        session.commit()
        self.expectations.append(Expectation(placed.confirmation_id, "greylisted (451)", after_retry=True))

    def _create_customer(self, session: Session, kind: str) -> Customer:
        """Create a customer with a unique address. The prefix ``kind`` determines the SMTP server's reply."""
        customer = Customer(name="New Customer", email=f"{kind}-{uuid4().hex[:8]}@shop.example", locale="en")
        session.add(customer)
        return customer

    def _ship_without_tracking(self, session: Session) -> None:
        placed = checkout(session, self._pick_customer(session), self._build_cart())
        session.commit()
        self.expectations.append(Expectation(placed.confirmation_id, "order confirmed"))
        id_ = ship(session, placed.order, tracking=None)
        session.commit()
        self.expectations.append(Expectation(id_, "parameter missing", FinalState.FAILED, "parameter_missing"))

    def _send_report(self, session: Session) -> None:
        month = datetime.now(UTC).date().replace(day=1)
        id_ = send_monthly_report(session, month, Recipient("Shop Owner", "owner@shop.example"), self.files)
        session.commit()
        self.expectations.append(Expectation(id_, "monthly report (CSV)"))
