"""Declaring an event type in a process that lacks the ``schema`` extra."""

import subprocess
import sys


def test_missing_json_schema_extra_gives_install_hint() -> None:
    code = (
        "import sys; sys.modules['jsonschema_rs'] = None\n"
        "import outbox_mail\n"
        "try: outbox_mail.event_type('a', schema={})\n"
        "except outbox_mail.OutboxMailError as error: print(error)"
    )
    said = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout
    assert "outbox-mail[schema]" in said
