"""The upcaster that comes with ``send_cents()`` in ``priced_orders.py``."""

from outbox_mail.events import upcast


@upcast("order.priced", 1)
def convert_total_to_cents(data):
    return data | {"total": data["total"] * 100}
