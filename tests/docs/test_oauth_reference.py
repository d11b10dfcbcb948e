"""The OAuth example and key table in the destinations reference match the code."""

import re
from pathlib import Path

import pytest

from outbox_mail.errors import ConfigurationError
from outbox_mail.events.destinations.config import read_destinations


def test_example_is_valid_and_all_keys_are_listed(root: Path, tmp_path: Path) -> None:
    section = (root / "docs/reference/destinations.md").read_text().partition("## OAuth 2")[2].partition("\n## ")[0]
    [example] = re.findall(r"```toml\n(.*?)```", section, re.DOTALL)
    text = f'[destinations.erp]\nurl = "https://erp.example/"\nsecrets = []\nevents = "*"\n{example}'
    path, environment = tmp_path / "destinations.toml", {"ERP_CLIENT_SECRET": "secret"}
    path.write_text(text)
    read_destinations(path, environment).make()["erp"].close()

    path.write_text(f"{text}nonsense = 1\n")
    with pytest.raises(ConfigurationError) as caught:
        read_destinations(path, environment).make()
    first_column = " ".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", first_column)) == set(str(caught.value).rpartition(": ")[2].split(", "))
