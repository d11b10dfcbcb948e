"""How much a command loads is how long somebody waits for it."""

from __future__ import annotations

import subprocess
import sys


def test_what_flows_is_told_without_what_the_doctor_needs() -> None:
    code = "import sys, outbox_mail.operations.health; print({'alembic', 'jinja2', 'sqlalchemy'} & sys.modules.keys())"

    out = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout

    assert out.strip() == "set()"


def test_the_doctor_is_called_by_its_package_or_its_module() -> None:
    from outbox_mail.operations.doctor.lazy_runner import examine  # isort: skip - a module's import changes its package
    from outbox_mail.operations import doctor

    assert doctor.examine is examine
