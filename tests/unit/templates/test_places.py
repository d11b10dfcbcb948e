"""Places of templates that are no folders."""

from __future__ import annotations

import subprocess
import sys


def test_workers_without_django_may_say_that_django_writes_all_mail() -> None:
    code = """
import sys
sys.modules["django"] = None
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.sources import EMPTY_SOURCE, open_sources
assert Templates(open_sources((EMPTY_SOURCE,), None)).names() == ()"""

    subprocess.run([sys.executable, "-c", code], check=True)
