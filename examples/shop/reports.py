"""The monthly sales report, which is written to a file and attached by reference."""

import csv
import io
from datetime import UTC, date, datetime
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from sqlalchemy import ColumnElement, and_, func, select
from sqlalchemy.orm import Session

from examples.shop.models import Order, OrderLine
from examples.shop.money import format_money
from outbox_mail import Attachment, Priority, Recipient, enqueue


class _Sales(NamedTuple):
    article: str
    currency: str
    quantity: int
    amount: int


def _build_month_filter(month: date) -> ColumnElement[bool]:
    start = datetime(month.year, month.month, 1, tzinfo=UTC)
    end = datetime(month.year + month.month // 12, month.month % 12 + 1, 1, tzinfo=UTC)
    return and_(Order.placed_at >= start, Order.placed_at < end)


def _fetch_sales(session: Session, month: date) -> list[_Sales]:
    amount = func.sum(OrderLine.quantity * OrderLine.unit_price)
    rows = session.execute(
        select(OrderLine.article, Order.currency, func.sum(OrderLine.quantity), amount)
        .join(OrderLine.order)
        .where(_build_month_filter(month))
        .group_by(OrderLine.article, Order.currency)
        .order_by(amount.desc(), OrderLine.article)
    )
    return [_Sales(*row) for row in rows]


def _write_csv(path: Path, sales: list[_Sales]) -> None:
    """Write the CSV file atomically, because a worker may be reading the previous version."""
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(["article", "currency", "quantity", "amount"])
    writer.writerows((row.article, row.currency, row.quantity, f"{row.amount / 100:.2f}") for row in sales)
    path.parent.mkdir(parents=True, exist_ok=True)
    part = path.with_name(f"{path.name}.part")
    part.write_bytes(text.getvalue().encode())
    part.replace(path)


def send_monthly_report(session: Session, month: date, to: Recipient, folder: Path) -> UUID:
    """Write the month's sales to ``folder`` and enqueue an email with the file attached. The caller commits.

    The row stores a reference, and the worker reads the file at send time. Bulk priority lets more urgent emails go
    first. ``folder`` must be an absolute path inside a configured attachment store. A rollback leaves the file in
    place, and the next report overwrites it.
    """
    sales = _fetch_sales(session, month)
    path = folder / f"sales-{month:%Y-%m}.csv"
    _write_csv(path, sales)
    return enqueue(
        session,
        to=to,
        template="MONTHLY_REPORT",
        parameters={
            "month": f"{month:%B %Y}",
            "articles": [
                {
                    "article": row.article,
                    "quantity": row.quantity,
                    "amount": format_money(row.amount, row.currency, "en"),
                }
                for row in sales[:5]
            ],
            "orders": session.scalars(select(func.count()).select_from(Order).where(_build_month_filter(month))).one(),
        },
        attachments=[Attachment.ref(filename=path.name, storage_ref=f"file://{path}")],
        priority=Priority.BULK,
        entity=("report", f"{month:%Y-%m}"),
        tags=["shop", "report"],
    )
