"""An attachment that a task queue pickled before the upgrade can be enqueued after it."""

import os
import pickle
import subprocess
import sys

from outbox_mail import Attachment

DUMP = """
import pickle, sys
from outbox_mail import Attachment
pickle.dump(Attachment.ref(filename="a.pdf", storage_ref="s3://bucket/a.pdf"), sys.stdout.buffer)
"""


def test_attachment_of_0_5_0_is_restored(format_15_release):
    environment = os.environ | {"PYTHONPATH": str(format_15_release)}
    pickled = subprocess.check_output([sys.executable, "-c", DUMP], cwd=format_15_release, env=environment)

    assert pickle.loads(pickled) == Attachment.ref(filename="a.pdf", storage_ref="s3://bucket/a.pdf")


def test_attachment_without_a_store_keeps_its_content():
    attachment = Attachment.from_bytes(b"%PDF", filename="a.pdf")

    assert pickle.loads(pickle.dumps(attachment)).content == b"%PDF"
