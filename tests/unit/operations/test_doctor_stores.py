"""``doctor`` reports stored attachments that cannot be deleted."""

import os
from pathlib import Path
from tempfile import TemporaryDirectory

from outbox_mail import Attachment
from outbox_mail.operations.doctor import Severity
from outbox_mail.operations.doctor.attachments import check_attachment_stores
from outbox_mail.settings import load_settings

NOBODY = 65534


def test_files_owned_by_another_user_are_reported() -> None:
    with TemporaryDirectory() as made:
        # pytest's own folders are closed to other users.
        Path(made).chmod(0o755)
        store = f"file://{made}"
        settings = load_settings(database_url="postgresql://u@127.0.0.1/x", attachment_stores=(store,))
        stored = Attachment.from_bytes(b"x", filename="a.txt", store=store)
        day = Path(stored.storage_ref.removeprefix("file://")).parent
        assert check_attachment_stores(settings).level is Severity.OK

        me = os.geteuid()
        day.chmod(0o555)
        try:
            if me == 0:
                os.seteuid(NOBODY)
            found = check_attachment_stores(settings)
        finally:
            os.seteuid(me)
            day.chmod(0o755)

        assert found.level == Severity.WARNING
        assert store in found.found
        assert "write access" in found.advice
