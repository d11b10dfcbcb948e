"""The order of the keys in a request's JSON reaches the template."""

from pathlib import Path
from typing import Any

from outbox_mail.mail.parameter_types.restore import restore_parameters
from tests.support.api_client import ApiClient


def test_order_of_keys_is_recorded(api: ApiClient, api_connection: Any, folder: Path) -> None:
    template = folder / "templates/shop/TOTALS"
    template.mkdir()
    (template / "subject.txt").write_text("Your order")
    (template / "body.txt").write_text("{{ totals | join(', ') }}")
    (template / "template.toml").write_text('[parameters]\ntotals = "object"\n')
    totals = {"Subtotal": 40, "Shipping": 5, "VAT": 8, "Total": 53}

    id_ = api.post_email("of shop", template="shop/TOTALS", parameters={"totals": totals}).json["id"]

    sql = "SELECT parameters, parameter_types FROM email_messages WHERE id = %s"
    [(parameters, types)] = api_connection.execute(sql, [id_])
    assert list(restore_parameters(parameters, types)["totals"]) == list(totals)
