"""The environment variables that the repository's files mention all exist."""

import re
import subprocess
from pathlib import Path

import pytest

from outbox_mail.config.environment import PREFIX, REMOVED_SETTINGS, check_setting_names
from outbox_mail.settings import SECRETS, Settings


def test_every_variable_that_the_project_names_is_known(root: Path, caplog: pytest.LogCaptureFixture) -> None:
    listed = subprocess.run(["git", "ls-files"], cwd=root, capture_output=True, text=True, check=True).stdout
    named = {
        name
        for file in listed.splitlines()
        if file.endswith((".py", ".md", ".yml", ".toml", ".env", ".sh"))
        # Other tests misspell some on purpose.
        and (not file.startswith("tests/") or file.startswith("tests/system/live/"))
        for name in re.findall(r"(?<!\b_)OUTBOX_MAIL_[A-Z][A-Z0-9_]*[A-Z0-9]\b", (root / file).read_text("utf-8"))
        if file != "CHANGELOG.md" or name.removeprefix(PREFIX) not in REMOVED_SETTINGS
    }
    assert {"OUTBOX_MAIL_LIVE_TO", "OUTBOX_MAIL_TRACEBACK", "OUTBOX_MAIL_ATTACHMENT_STORE"} < named
    file_variables = [f"{name}_file" for name in SECRETS]

    check_setting_names(dict.fromkeys(named, ""), Settings.model_fields, {}, others=file_variables)

    assert caplog.text == ""
    # The check is stricter when the setting that a name resembles is unset.
    for name in named:
        check_setting_names({name: ""}, Settings.model_fields, {}, others=file_variables)
