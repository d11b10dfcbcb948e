"""An earlier release runs its own code on its own dependencies."""

import subprocess
from pathlib import Path

from tests.support.releases import get_python, open_shell


def test_release_imports_its_own_code(each_release: Path) -> None:
    with open_shell(each_release, {}) as shell:
        origins = shell.call("locate", "outbox_mail", "relay", "tasks", "celeryconfig", "psycopg", "httpx")

    assert [origin for origin in origins if not Path(origin).is_relative_to(each_release)] == []


def test_environment_lacks_the_working_tree(previous_release: Path) -> None:
    result = subprocess.run(
        [get_python(previous_release), "-Ic", "import outbox_mail"], capture_output=True, text=True, check=False
    )

    assert "No module named 'outbox_mail'" in result.stderr
