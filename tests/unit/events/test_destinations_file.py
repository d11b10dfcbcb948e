"""Parsing of the destinations file. Errors name the offending key."""

import re
from pathlib import Path

import pytest

from outbox_mail.config.toml_table import TomlKeys
from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations import registry
from outbox_mail.events.destinations.config import ConfiguredDestinations, load_destinations, read_destinations
from outbox_mail.outbox.limits.rate_limits import SendLimit
from outbox_mail.settings import Settings

ERP = """
source = "/shop"

[destinations.erp]
url = "sink://erp.example/hooks"
secrets = ["env:ERP_SECRET"]
events = ["order.*", "stock.moved"]
after_failure = "skip"
concurrency = 4
rate_per_second = 20
maintenance = ["Sun 02:00-04:00 Europe/Istanbul"]
"""


class Sink:
    """A fake destination that records its configuration."""

    def __init__(self, url: str, secrets: tuple[str, ...]) -> None:
        self.configuration = (url, secrets)

    @classmethod
    def from_table(cls, _name, table, environment):
        keys = TomlKeys(table, environment)
        made = cls(keys.text("url"), keys.secrets("secrets"))
        keys.reject_unknown()
        return made


@pytest.fixture(autouse=True)
def fake_scheme(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(registry._BUILTIN_CLASSES, "sink", f"{__name__}:Sink")


@pytest.fixture
def read(tmp_path: Path):
    def read(text: str | bytes, **environment: str) -> ConfiguredDestinations:
        path = tmp_path / "destinations.toml"
        path.write_bytes(text if isinstance(text, bytes) else text.encode())
        return read_destinations(path, environment)

    return read


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_file_defines_subscriptions_limits_and_maintenance(read, encoding) -> None:
    found = read(ERP.replace("\n", "\r\n").encode(encoding), ERP_SECRET="s3cret\n")
    erp = found.configs["erp"]
    assert found.source == "/shop"
    assert erp.name == "erp"
    assert erp.events == ("order.*", "stock.moved")
    assert erp.after_failure == "skip"
    assert erp.limit == SendLimit(rate_per_second=20, concurrency=4)
    assert [window.text for window in erp.maintenance] == ["Sun 02:00-04:00 Europe/Istanbul"]
    assert found.make()["erp"].configuration == ("sink://erp.example/hooks", ("s3cret",))


def test_without_a_file_there_are_no_destinations(tmp_path: Path) -> None:
    assert load_destinations(Settings(database_url="postgresql://h/d")) == ConfiguredDestinations()
    path = tmp_path / "destinations.toml"
    path.write_text('[destinations.bus]\nurl = "sink:"\nevents = "*"\n')
    found = load_destinations(Settings(database_url="postgresql://h/d", destinations=str(path)))
    assert found.configs["bus"].after_failure == "wait"
    assert found.configs["bus"].events == ("*",)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("source", "sorce", "sorce: there is no such key. Did you mean source?"),
        ('"/shop"', '"my shop"', "source: must be a URI reference"),
        ("destinations.erp", "destinations.ERP", "destinations.ERP: invalid name. Use up to 40 lowercase letters"),
        ("events =", "event =", "destinations.erp: event: unknown key. Did you mean events?"),
        ("maintenance", "maintenace", "destinations.erp: maintenace: unknown key. Did you mean maintenance?"),
        ('"order.*"', '"order *"', "destinations.erp: events: 'order *' is not a valid pattern"),
        ('["order.*", "stock.moved"]', "[]", "destinations.erp: events: must not be empty"),
        ('["order.*", "stock.moved"]', "7", "destinations.erp: events: must be a list"),
        ('"skip"', '"stop"', "destinations.erp: after_failure: must be one of wait, skip"),
        ("= 4", '= "4"', "destinations.erp: concurrency: must be an integer from 1 to 10000"),
        ("= 20", "= 0", "rate_per_second: must be a number from 0.001"),
        ("Istanbul", "Instanbul", "unknown time zone 'Europe/Instanbul'. Did you mean Europe/Istanbul?"),
        ("[destinations.erp]", "[destinations]", "destinations.url: must be a table. Use a [section] header"),
        ("secrets =", "secrets", "invalid TOML"),
        ('"order.*"', "\u201corder.*\u201d", "column 11): the file contains curly quotes"),
    ],
)
def test_error_names_the_key(read, old, new, said) -> None:
    with pytest.raises(ConfigurationError, match=re.escape(said)) as error:
        read(ERP.replace(old, new, 1), ERP_SECRET="s3cret")
    assert "destinations.toml: " in str(error.value)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("secrets =", "secret =", "destinations.erp: secret: there is no such key. Did you mean secrets?"),
        ("env:ERP_SECRET", "env:ERP_SECRE", "destinations.erp: secrets: the environment variable ERP_SECRE is not set"),
        ("env:ERP_SECRET", "s3cret", "destinations.erp: secrets: secrets must not be stored in the file"),
        ("env:ERP_SECRET", "env:whsec_s3cret==", "destinations.erp: secrets: invalid environment variable name"),
        ("sink://", "sinc://", "destinations.erp: url: unsupported scheme sinc:. Did you mean sink:?"),
        ("sink://", "sink://shop:s3cret@", "destinations.erp: url: a password must not appear in the file"),
        ("sink://", "", "destinations.erp: url: must begin with a scheme"),
        ("url =", "python =", "secrets"),
        ("url =", "link =", "destinations.erp: the destination has no target (found the keys link"),
    ],
)
def test_construction_error_names_destination_without_secrets(read, monkeypatch, old, new, said) -> None:
    monkeypatch.setitem(registry._BUILTIN_CLASSES, "python", f"{__name__}:StrictDestination")
    found = read(ERP.replace(old, new, 1), ERP_SECRET="s3cret")
    with pytest.raises(ConfigurationError, match=re.escape(said)) as error:
        found.make()
    assert "s3cret" not in str(error.value)


class StrictDestination:
    """A destination type that rejects the ``secrets`` key."""

    @classmethod
    def from_table(cls, _name, table, environment):
        keys = TomlKeys(table, environment)
        keys.text("python")
        keys.reject_unknown()


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (RuntimeError("s3cret"), "destinations.erp: sink: cannot create the destination (RuntimeError)"),
        (ModuleNotFoundError(name="sinks"), "destinations.erp: this destination requires the module sinks"),
        (ModuleNotFoundError(name="httptools"), "destinations.erp: this destination requires the 'http' extra"),
    ],
)
def test_plugin_exception_is_reported_without_its_message(read, monkeypatch, error, said) -> None:
    def broken(*_: object) -> None:
        raise error

    monkeypatch.setattr(Sink, "from_table", broken)
    with pytest.raises(ConfigurationError, match=re.escape(said)) as refused:
        read(ERP).make()
    assert "s3cret" not in str(refused.value)


def test_url_with_password_is_read_from_environment(read) -> None:
    found = read('[destinations.bus]\nurl = "env:BUS"\nevents = "*"\n', BUS="sink://shop:s3cret@bus/")
    assert found.make()["bus"].configuration == ("sink://shop:s3cret@bus/", ())


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ('url = "https://erp.example"\nfunction = "shop:send"', "function: there is no such key"),
        ('function = "shop:send"', "found the keys function"),
        ('url = "https://erp.example"\npython = "shop:send"', "python: cannot be combined with url"),
        ('call = "shop:send"\npython = "shop:send"', "python: cannot be combined with call"),
    ],
)
def test_target_mistake_names_the_key(read, keys, said) -> None:
    with pytest.raises(ConfigurationError, match=said):
        read(f'[destinations.erp]\nevents = ["*"]\n{keys}').make()
