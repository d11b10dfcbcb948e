"""The README's first commands work from a wheel in an empty folder."""

import re
import shlex
import sys
import time
from pathlib import Path

import pytest

from tests.support.dev_process import start_dev
from tests.system.installation.environments import UV, run_command


@pytest.mark.matrix
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("public_authorities")
def test_install_and_two_commands_put_an_email_in_the_viewer(root: Path, tmp_path: Path, redis_url: str) -> None:
    block = re.findall(r"```sh\n(.*?)```", (root / "README.md").read_text(), re.DOTALL)[1]
    install, init, dev = (shlex.split(line, comments=True) for line in block.splitlines())
    programs, folder = tmp_path / "venv/bin", tmp_path / "project"
    folder.mkdir()
    build = ["build", "--wheel", "--no-build-isolation", "--python", sys.executable]
    run_command(*UV, *build, "--out-dir", tmp_path, root, folder=folder)
    [wheel] = tmp_path.glob("*.whl")
    run_command(*UV, "venv", "--python", sys.executable, programs.parent, folder=folder)
    install = [word.replace("/path/to/outbox-mail", str(wheel)) for word in install]
    # pip compiles bytecode by default.
    run_command(*UV, *install, "--compile-bytecode", "--python", programs / "python", folder=folder)

    started_at = time.monotonic()
    run_command(programs / init[0], *init[1:], folder=folder)
    with start_dev(folder, *dev[2:], program=programs / dev[0]) as running:
        running.wait_for_email("Welcome, Ada")
        print(f"First email after {time.monotonic() - started_at:.1f} s")
        assert "developer" in running.read_page("Console")
        doctor = [programs / "outbox-mail", "doctor", "--env-file", ".state/settings.env"]
        # Without its password the broker is unusable, which must not matter.
        print(run_command(*doctor, folder=folder, OUTBOX_MAIL_BROKER_URL=f"redis://{redis_url.rpartition('@')[2]}"))
