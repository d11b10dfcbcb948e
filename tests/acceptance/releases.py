"""Reads and runs the checkout of a release."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any


def read_manual(checkout: Path) -> str:
    """Return the README and all documentation pages as one string."""
    return "\n".join(page.read_text() for page in [checkout / "README.md", *sorted(checkout.glob("docs/**/*.md"))])


def run_script(name: str, checkout: Path, argument: Any) -> Any:
    """Run a script in this folder against the code in ``checkout``. Its input and output are JSON."""
    environ = {"PYTHONPATH": str(checkout), "OUTBOX_MAIL_DATABASE_URL": "postgresql://unused@127.0.0.1/unused"}
    result = subprocess.run(
        [sys.executable, Path(__file__).with_name(name)],
        input=json.dumps(argument),
        cwd=checkout,
        env=os.environ | environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout.splitlines()[-1])
