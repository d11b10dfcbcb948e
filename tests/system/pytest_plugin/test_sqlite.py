"""The ``outbox`` fixture in a Django test suite that uses SQLite."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

DJANGO_SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
INSTALLED_APPS = ["outbox_mail.django"]
"""


DJANGO_TESTS = """
import pytest
from django.core.mail import send_mail
from django.db import connection, transaction
from outbox_mail import emit

MODES = [pytest.param(commits, marks=pytest.mark.django_db(transaction=commits)) for commits in (False, True)]

@pytest.mark.parametrize("commits", MODES)
def test_orders(outbox, settings, commits):
    settings.EMAIL_BACKEND = "outbox_mail.django.EmailBackend"

    def order(name):
        send_mail(name, "Hello", "shop@example.com", ["ada@example.com"])
        emit(connection, name, {}, entity=("order", 1))

    order("first")
    for name in ("lost", "kept"):
        with transaction.atomic():
            order(name)
            with transaction.atomic():
                order("nested")
                transaction.set_rollback(True)
            transaction.set_rollback(name == "lost")

    assert [(mail.subject, mail.committed) for mail in outbox.mails] == [("first", commits), ("kept", commits)]
    assert [event.type for event in outbox.events] == ["first", "kept"]
"""


def test_django_project(tmp_path: Path) -> None:
    (tmp_path / "shop_settings.py").write_text(DJANGO_SETTINGS)
    (tmp_path / "test_shop.py").write_text(DJANGO_TESTS)

    subprocess.run([sys.executable, "-m", "pytest", "-q", "--ds=shop_settings"], cwd=tmp_path, check=True)
