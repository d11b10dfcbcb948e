"""Order handling. An order, its confirmation email and its events are written in one transaction."""

from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from sqlalchemy.orm import Session

from examples.shop.models import Cancellation, Customer, Order, OrderLine
from examples.shop.money import format_money
from outbox_mail import EventRequest, Recipient, emit_many, enqueue


class PaymentDeclinedError(Exception):
    """The payment was declined. Roll back to discard the order and its confirmation email."""

    def __init__(self, confirmation_id: UUID) -> None:
        super().__init__("the bank declined the payment")
        self.confirmation_id = confirmation_id


class CartLine(NamedTuple):
    """An article and quantity in a cart. The price is in the currency's smallest unit."""

    article: str
    quantity: int
    unit_price: int


class PlacedOrder(NamedTuple):
    """An order and the id of its confirmation email."""

    order: Order
    confirmation_id: UUID


def checkout(
    session: Session, customer: Customer, cart: Sequence[CartLine], *, currency: str = "EUR", card_ok: bool = True
) -> PlacedOrder:
    """Create an order, enqueue its confirmation and emit its events in one transaction. The caller commits.

    Payment is the last step, so ``PaymentDeclinedError`` is raised after everything has been written. Rolling back
    discards the email and the events along with the order.
    """
    order = Order(
        customer=customer,
        currency=currency,
        lines=[OrderLine(article=line.article, quantity=line.quantity, unit_price=line.unit_price) for line in cart],
    )
    session.add(order)
    session.flush()  # Assigns order.id.
    confirmation_id = enqueue(
        session,
        to=Recipient(name=customer.name, address=customer.email),
        template="ORDER_CONFIRMED",
        parameters={
            "customer": {"name": customer.name},
            "order": {
                "number": order.id,
                "lines": [
                    {
                        "article": line.article,
                        "quantity": line.quantity,
                        "price": format_money(line.quantity * line.unit_price, currency, customer.locale),
                    }
                    for line in cart
                ],
                "total": format_money(order.total, currency, customer.locale),
            },
        },
        locale=customer.locale,
        entity=("order", order.id),
        ordering_key=f"order-{order.id}",
        idempotency_key=f"order-confirmed-{order.id}",
        tags=["shop", "order"],
    )
    _emit_order_events(session, "order.placed", order, {"total": order.total, "currency": currency}, reduce_stock=True)
    if not card_ok:
        raise PaymentDeclinedError(confirmation_id)
    return PlacedOrder(order, confirmation_id)


def cancel(session: Session, order: Order, reason: str) -> None:
    """Cancel an order and return its articles to stock. The caller commits."""
    session.add(Cancellation(order_id=order.id, reason=reason))
    session.flush()  # Writing before emitting keeps the lock order consistent, which prevents deadlocks.
    _emit_order_events(session, "order.cancelled", order, {"reason": reason}, reduce_stock=False)


def ship(session: Session, order: Order, tracking: dict[str, str] | None) -> UUID:
    """Enqueue a shipping notification, to be sent after the order confirmation. The caller commits.

    The template requires ``tracking``. Without it, rendering fails and the message is marked FAILED for an operator to
    review.
    """
    return enqueue(
        session,
        to=Recipient(name=order.customer.name, address=order.customer.email),
        template="ORDER_SHIPPED",
        parameters={"customer": {"name": order.customer.name}, "order": {"number": order.id}}
        | ({"tracking": tracking} if tracking else {}),
        locale=order.customer.locale,
        entity=("order", order.id),
        ordering_key=f"order-{order.id}",
        tags=["shop", "order"],
    )


def _emit_order_events(session: Session, type_: str, order: Order, data: dict[str, Any], *, reduce_stock: bool) -> None:
    """Emit an order event and a stock event for each article. The payloads contain no personal data."""
    stock_events: list[EventRequest] = [
        {
            "type": "stock.moved",
            "entity": ("article", line.article),
            "data": {"article": line.article, "by": -line.quantity if reduce_stock else line.quantity},
        }
        for line in order.lines
    ]
    order_event: EventRequest = {"type": type_, "entity": ("order", order.id), "data": {"order": order.id, **data}}
    # A single call locks all entities in a consistent order, so concurrent orders cannot deadlock.
    emit_many(session, [order_event, *stock_events])
