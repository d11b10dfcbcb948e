"""Object representations, as shown in tracebacks and debuggers, contain no secrets."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from outbox_mail.console.auth import AccessPolicy
from outbox_mail.events.destinations.config import load_destinations
from outbox_mail.mail.providers.config import load_provider_config
from outbox_mail.outbox.signals import Signals
from outbox_mail.runtime.wiring import build_email_delivery
from outbox_mail.settings import load_settings

SECRET = "hunter2hunter2hunter2hunter2hunt"  # also valid base64 for 24 bytes
PLAIN = (str, bytes, int, float, type, type(None))


def iter_reachable_objects(whole: object) -> Iterator[object]:
    """Yield every instance of this project's classes that is reachable from ``whole``."""
    left, seen = [whole], {id(whole): whole}
    while left:
        part = left.pop()
        if isinstance(part, dict):
            inner = list(part.values())
        elif isinstance(part, (list, tuple, set, frozenset)):
            inner = list(part)
        elif type(part).__module__.startswith("outbox_mail"):
            yield part
            slots = [name for class_ in type(part).__mro__ for name in getattr(class_, "__slots__", ())]
            inner = [getattr(part, name, None) for name in (*getattr(part, "__dict__", ()), *slots)]
        else:
            continue
        new = {id(one): one for one in inner if id(one) not in seen and not isinstance(one, PLAIN)}
        seen |= new
        left += new.values()


@pytest.mark.parametrize(
    "url",
    [
        f"smtp://u:{SECRET}@127.0.0.1:587",
        f"smtp://u@127.0.0.1:587?oauth=generic&token_url=https://127.0.0.1/&client_id=x&client_secret={SECRET}",
        f"postmark://{SECRET}@?proxy=http://u:{SECRET}@127.0.0.1:9",
        f"webhook://{SECRET}@127.0.0.1/x",
    ],
)
def test_worker_object_reprs_contain_no_secrets(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ERP_SECRET", f"whsec_{SECRET}")
    destinations = tmp_path / "destinations.toml"
    destinations.write_text(
        '[destinations.erp]\nurl = "https://127.0.0.1/"\nsecrets = ["env:ERP_SECRET"]\nevents = ["*"]\n'
    )
    settings = load_settings(
        database_url=f"postgresql://u:{SECRET}@127.0.0.1/x",
        broker_url=f"redis://:{SECRET}@127.0.0.1/0",
        provider_url=url,
        templates=(str(tmp_path),),
        default_sender="shop@example.com",
        destinations=str(destinations),
    )
    erp = load_destinations(settings)
    delivery = build_email_delivery(settings, Signals(), process="test")
    try:
        shown = {
            type(part).__name__: f"{part!r} {part}"
            for part in iter_reachable_objects((settings, delivery, erp, erp.make()))
        }
    finally:
        delivery.database.close()
    shown |= {"named": repr(load_provider_config(settings)), "access": repr(AccessPolicy(password=SECRET, users=None))}
    assert {
        "Settings",
        "DeliveryPipeline",
        "Database",
        "MailChannel",
        "DestinationConfig",
        "HttpDestination",
    } <= shown.keys()
    assert [name for name, text in shown.items() if SECRET in text] == []
