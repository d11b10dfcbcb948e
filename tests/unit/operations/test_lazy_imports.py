"""Commands import their dependencies lazily to start quickly."""

import subprocess
import sys

import pytest


@pytest.mark.slow
def test_health_summary_does_not_import_doctor_dependencies() -> None:
    code = "import sys, outbox_mail.operations.health; print({'alembic', 'jinja2', 'sqlalchemy'} & sys.modules.keys())"

    out = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout

    assert out.strip() == "set()"


def test_doctor_is_importable_from_package_and_module() -> None:
    from outbox_mail.operations.doctor.lazy_runner import examine  # isort: skip - a module's import changes its package
    from outbox_mail.operations import doctor

    assert doctor.examine is examine
