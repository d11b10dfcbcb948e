"""Create and void invoices in an accounting API that uses OAuth 2 and idempotency keys."""

import httpx2

from outbox_mail.events import ApiEvent, EventRefusedError


def send(event: ApiEvent, client: httpx2.Client) -> str | None:
    """Deliver the event. Only ``invoice.issued`` returns an id, so no other event can replace the invoice's id."""
    # A retry after a lost response sends the same key and body, so the API repeats its first response.
    headers = {"Idempotency-Key": event.idempotency_key}
    if event.type == "invoice.issued":
        if event.remote_id is not None:
            return None  # A replay with --keep-ids may come after the key has expired.
        invoice = {
            "InvoiceNumber": event.entity[1],
            "Contact": event.data["customer"],
            "Date": event.occurred_at.date().isoformat(),
            "Total": event.data["total"],
        }
        return read_invoice_id(client.put("Invoices", json=invoice, headers=headers))
    if event.remote_id is None:
        raise EventRefusedError("The invoice was never created in the accounting system.")
    read_invoice_id(client.post(f"Invoices/{event.remote_id}", json={"Status": "VOIDED"}, headers=headers))
    return None


def read_invoice_id(response: httpx2.Response) -> str:
    """Return the id in a response. Raises ``EventRefusedError`` if the API reports a validation error instead."""
    body = response.json()
    if errors := body.get("ValidationErrors"):
        raise EventRefusedError(errors[0]["Message"])
    return str(body["InvoiceID"])
