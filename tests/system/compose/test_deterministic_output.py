"""Composing a row produces identical bytes in any environment."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Final

import pytest

from tests.support.pythons import find_python

# ``outbox_mail/__init__.py`` loads compiled packages that are tied to one Python version; composing needs none.
_PROGRAM: Final = """
import hashlib, os, socket, sys, types
root, packages, host, signed = sys.argv[1:]
sys.path[:0] = [root]
sys.path.append(packages)
package = types.ModuleType("outbox_mail")
package.__path__ = [os.path.join(root, "outbox_mail")]
sys.modules["outbox_mail"] = package
socket.gethostname = socket.getfqdn = lambda *_: host
from outbox_mail.mail.compose import compose
from tests.support.random_mails import random_mails
dkim = None
if signed == "signed":
    from outbox_mail.mail.compose.dkim import DkimKeyRing
    from outbox_mail.mail.compose.dkim_keys import load_dkim_keys
    dkim = DkimKeyRing(load_dkim_keys("example.com:s1:base64:" + "A" * 43 + "="))
# Seen here also where there is no other Python to fail on them.
assert not {"pydantic_core", "sqlalchemy", "uuid_utils"} & set(sys.modules), "composing loads a compiled package"
digest = hashlib.sha256()
for mail in random_mails(3, 150):
    made = compose(
        mail.row, mail.content, mail.files, default_sender="s@x.test", message_id_domain="mail.x.test", dkim=dkim
    )
    digest.update(b"%s %s %s %d" % (
        made.data, made.message_id.encode(), repr(made.recipients).encode(), made.needs_smtputf8))
print(sys.version_info[:2], digest.hexdigest())
"""
_HERE: Final = Path(__file__).parents[3]


def compose_in_subprocess(
    tmp_path: Path, host: str = "a", python: str = sys.executable, kind: str = "signed", **env: str
) -> str:
    folder = tmp_path / host
    folder.mkdir(exist_ok=True)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("LC_", "LANG", "PYTHON"))}
    done = subprocess.run(
        [python, "-c", _PROGRAM, str(_HERE), sysconfig.get_path("purelib"), host, kind],
        cwd=folder,
        env=kept | env,
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_output_ignores_hash_seed_timezone_locale_cwd_and_hostname(tmp_path: Path) -> None:
    machines = [
        ("a", {"PYTHONHASHSEED": "0", "TZ": "UTC", "LC_ALL": "C"}),
        ("b.example.com", {"PYTHONHASHSEED": "1", "TZ": "Asia/Kathmandu", "LC_ALL": "tr_TR.UTF-8"}),
        ("ğ", {"PYTHONHASHSEED": "77", "TZ": "America/St_Johns", "LANG": "ja_JP.eucJP", "PYTHONUTF8": "0"}),
    ]
    assert len({compose_in_subprocess(tmp_path, host, **env) for host, env in machines}) == 1


@pytest.fixture(scope="module")
def reference_output(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The output produced by the current interpreter."""
    return compose_in_subprocess(tmp_path_factory.mktemp("ours"), kind="unsigned")


@pytest.mark.matrix
@pytest.mark.parametrize("version", ["3.11", "3.12", "3.13", "3.14", "3.15"])
def test_output_is_identical_across_python_versions(version: str, reference_output: str, tmp_path: Path) -> None:
    python = find_python(version)
    theirs = compose_in_subprocess(tmp_path, python=python, kind="unsigned").rpartition(" ")
    assert theirs[0] == f"({version.replace('.', ', ')})"
    assert theirs[2] == reference_output.rpartition(" ")[2]
