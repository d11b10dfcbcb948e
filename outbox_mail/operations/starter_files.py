"""The template and example script that ``outbox-mail init`` creates."""

import os
from pathlib import Path
from typing import Final

from outbox_mail.errors import OutboxMailError

EXAMPLE: Final = Path("send_welcome.py")

_SCRIPT: Final = '''\
"""Enqueue a welcome email. Run with: outbox-mail dev -- python send_welcome.py [ADDRESS]"""

import os
import secrets
import sys

from sqlalchemy import create_engine, make_url
from sqlalchemy.orm import Session

from outbox_mail import Recipient, enqueue

url = os.environ.get("OUTBOX_MAIL_DATABASE_URL") or sys.exit(__doc__)
engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"))

if __name__ == "__main__":
    address = sys.argv[1] if len(sys.argv) > 1 else "ada@example.com"
    recipient = Recipient(name="Ada", address=address)
    with Session(engine) as session:
        # Save your own data in this session. The email is sent only if the transaction commits.
        message_id = enqueue(
            session,
            to=recipient,
            template="WELCOME",
            parameters={"name": "Ada", "code": secrets.token_hex(4)},
            sensitive=["code"],  # Hidden from operators, and removed after sending.
        )
        session.commit()
    print(f"Enqueued {message_id}")
'''
_TEMPLATE: Final = {
    "subject.txt": "Welcome, {{ name }}\n",
    "body.html": (
        "<h1>Welcome, {{ name }}</h1>\n<p>Your account is ready.</p>\n"
        "{% if code is defined %}<p>Your sign-in code is {{ code }}.</p>{% endif %}\n"
    ),
    "template.toml": (
        '# The language of the text, for plurals and month names.\nlanguage = "en"\n\n'
        '# Sample parameters for preview and templates check.\n[samples.default]\nname = "Ada"\n'
    ),
}


def create_starter_files(templates: Path) -> dict[Path, bool]:
    """Create the template folder and the script unless they exist. Return whether each was created."""
    folder = templates / "WELCOME"
    # Skip an existing template entirely, because even adding a file to it would change its emails.
    missing = {path: not os.path.lexists(path) for path in (folder, EXAMPLE)}
    try:
        if missing[folder]:
            folder.mkdir(parents=True)
            for name, text in _TEMPLATE.items():
                (folder / name).write_text(text, "utf-8")
        if missing[EXAMPLE]:
            with EXAMPLE.open("x", encoding="utf-8") as file:
                file.write(_SCRIPT)
    except OSError as error:
        raise OutboxMailError(
            f"cannot create {error.filename or 'the files'}: {error.strerror}. Check the path and permissions"
        ) from None
    return missing
