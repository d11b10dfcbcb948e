"""Run a receiver from the how-to guide without the package's optional dependencies.

``python receiver_launcher.py flask 8000 3`` exits after the third commit, before sending its response.
"""

import itertools
import os
import signal
import sys
from typing import Any

FRAMEWORK, PORT, DIES_AT = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])

# Optional dependencies. A None entry in sys.modules makes the import fail.
SERVICE = "celery kombu redis lxml msgspec psycopg_pool pydantic_settings prometheus_client httpcore2"
sys.modules.update(dict.fromkeys(SERVICE.split()))  # type: ignore[arg-type]


def main() -> None:
    from sqlalchemy import event
    from sqlalchemy.orm import Session

    commits = itertools.count(1)

    def committed(_session: Any) -> None:
        if next(commits) == DIES_AT:
            os.kill(os.getpid(), signal.SIGKILL)

    event.listen(Session, "after_commit", committed)
    sys.path.insert(0, "")
    from finance import app

    if FRAMEWORK == "flask":
        app.run("127.0.0.1", PORT)
    else:
        import uvicorn

        uvicorn.run(app, host="127.0.0.1", port=PORT)


main()
