"""Password hashes of console users."""

import base64
import hashlib
from pathlib import Path

import pytest

from outbox_mail.errors import ConfigurationError
from outbox_mail.operations.auth.console_users import UserRegistry, hash_password, read_users_file


def _read_user(folder: Path, hash_: str) -> UserRegistry:
    (folder / "users.toml").write_text(f'[users.ayse]\npassword = "{hash_}"\n')
    return read_users_file(folder / "users.toml")


def test_new_hash_records_its_cost() -> None:
    assert hash_password("correct horse").startswith("scrypt$n=32768,r=8,p=1$")


@pytest.mark.parametrize(("prefix", "n", "p"), [("scrypt", 2**15, 1), ("scrypt$n=1024,r=8,p=2", 1024, 2)])
def test_hash_is_verified_at_its_own_cost(tmp_path: Path, prefix: str, n: int, p: int) -> None:
    digest = hashlib.scrypt(b"correct horse", salt=b"salt", n=n, r=8, p=p, maxmem=2**26, dklen=32)
    users = _read_user(tmp_path, f"{prefix}$c2FsdA==${base64.b64encode(digest).decode()}")

    assert users.authenticate("ayse", "correct horse")
    assert not users.authenticate("ayse", "wrong horse")


@pytest.mark.parametrize("cost", ["n=1000,r=8,p=1", "n=1048576,r=8,p=1", "n=32768,r=8,p=99", "n=65536,r=1,p=1", "n=2"])
def test_unusable_cost_is_rejected_at_startup(tmp_path: Path, cost: str) -> None:
    with pytest.raises(ConfigurationError, match="password"):
        _read_user(tmp_path, f"scrypt${cost}$c2FsdA==$c2FsdA==")
