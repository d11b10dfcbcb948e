"""Builds the virtual environment in which earlier releases run, so that they hold back none of the current pins."""

import fcntl
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parents[2]
_PINS: Final = _ROOT / "requirements/releases.txt"
_UV: Final = (sys.executable, "-m", "uv", "--quiet", "--system-certs")


def prepare_environment(environ: Mapping[str, str]) -> Path:
    """Return the environment's folder, after building it if it is missing or outdated.

    It holds only dependencies. A process finds its release through ``PYTHONPATH``, and cannot find the working tree.
    """
    folder = _ROOT / ".state/release-venv"
    # The stamp is written last, so an interrupted installation starts again.
    stamp, wanted = folder / ".installed", f"{sys.base_prefix}\n{sys.version}\n{_PINS.read_text()}"
    folder.parent.mkdir(exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stamp.exists() or stamp.read_text() != wanted:
            subprocess.run([*_UV, "venv", "--clear", "--python", sys.executable, folder], env=environ, check=True)
            install = ["pip", "install", "--python", folder / "bin/python", "--requirement", _PINS]
            subprocess.run([*_UV, *install], env=environ, check=True)
            stamp.write_text(wanted)
    return folder
