"""The event that all contenders post."""

from typing import Any, Final

ENTITIES: Final = 1000
"""The number of orders, which receive events in round-robin order."""
EVENT: Final[dict[str, Any]] = {
    "customer": "c-48213",
    "total": "647.40",
    "currency": "TRY",
    "lines": [{"sku": f"SKU-{number}", "quantity": number, "price": "107.90"} for number in (1, 2, 3)],
}
SECRET: Final = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
