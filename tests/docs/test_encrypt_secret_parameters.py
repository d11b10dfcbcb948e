"""The encryption guide's examples generate a key and encrypt parameters with it."""

import re
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from outbox_mail import enqueue
from outbox_mail.mail.secrets.keys import SETTING, load_producer_keys
from outbox_mail.mail.secrets.stored_parameters import SECRETS, decrypt_parameters
from outbox_mail.manifests import Manifests
from tests.support.guides import read_section


def test_the_examples_encrypt_the_code(
    tmp_path: Path, connection: psycopg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    page = read_section("erase-personal-data", "Encrypt secret parameters")
    blocks = dict(re.findall(r" ```(toml|sh|python)\n(.*?)```", page.replace("outbox-mail encrypt", ""), re.DOTALL)[:3])
    (tmp_path / "LOGIN_CODE").mkdir()
    (tmp_path / "LOGIN_CODE/template.toml").write_text(blocks["toml"])
    subprocess.run(["sh", "-c", blocks["sh"]], cwd=tmp_path, check=True)
    monkeypatch.setenv(f"{SETTING}_FILE", str(tmp_path / "parameter-keys"))
    user = SimpleNamespace(email="ayse@example.com")
    names = {"session": connection, "user": user, "code": "424242", "manifests": Manifests(tmp_path)}

    exec(re.sub("(?m)^   ", "", blocks["python"]), {"enqueue": enqueue} | names)

    rows = connection.execute("SELECT id, parameters FROM email_messages").fetchall()
    assert [list(parameters) for _, parameters in rows] == [[SECRETS]] * 2
    assert all(parameters[SECRETS]["code"].startswith("2026:") for _, parameters in rows)
    assert [decrypt_parameters(*row, load_producer_keys()) for row in rows] == [{"code": "424242"}] * 2
