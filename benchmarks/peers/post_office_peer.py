"""A django-post_office project that enqueues with ``send_many`` and logs only failures.

``prepare`` creates the tables and the template. ``enqueue COUNT`` prints the duration of enqueuing emails that are
rendered at delivery, as ours are. With ``--rendered``, the producer renders them instead. ``work PROCESSES THREADS
BATCH_SIZE`` delivers them. ``DATABASE_URL``, ``SMTP_PORT`` and ``MAIL`` come from the environment.
"""

import json
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from types import FrameType
from typing import Any
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core.management import call_command
from jinja2 import Environment, FileSystemLoader, select_autoescape

MAIL = Path(os.environ["MAIL"])
_EMPTY_SECONDS = 0.05


def set_up(**post_office_settings: int) -> None:
    """Configure a minimal Django project."""
    database = urlsplit(os.environ["DATABASE_URL"])
    settings.configure(
        INSTALLED_APPS=["django.contrib.contenttypes", "post_office"],
        DATABASES={
            "default": {
                "ENGINE": "django.db.backends.postgresql",
                "NAME": database.path.lstrip("/"),
                "USER": database.username,
                "PASSWORD": database.password,
                "HOST": database.hostname,
                "PORT": database.port,
                # psycopg's default of 130 s keeps running while the benchmark suspends this process.
                "OPTIONS": {"connect_timeout": 3600},
            }
        },
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
        EMAIL_BACKEND="post_office.EmailBackend",
        EMAIL_HOST="127.0.0.1",
        EMAIL_PORT=int(os.environ["SMTP_PORT"]),
        POST_OFFICE={
            "BACKENDS": {"default": "django.core.mail.backends.smtp.EmailBackend"},
            # The timeout keeps running while the benchmark suspends this process.
            "BATCH_DELIVERY_TIMEOUT": 3600,
            "LOG_LEVEL": 1,
            **post_office_settings,
        },
        DEFAULT_AUTO_FIELD="django.db.models.AutoField",
        USE_TZ=True,
        LOGGING={"version": 1, "disable_existing_loggers": False, "root": {"level": "WARNING"}},
    )
    django.setup()


def deliver_until_terminated(**options: Any) -> None:
    """Deliver until SIGTERM, then kill the pool's processes too, so that they stop sending."""

    def shut_down(_number: int, _frame: FrameType | None) -> None:
        shutil.rmtree(folder)
        os.killpg(0, signal.SIGKILL)

    folder = tempfile.mkdtemp()
    if os.getpgrp() != os.getpid():  # the leader of a session leads its group already
        os.setpgrp()
    signal.signal(signal.SIGTERM, shut_down)
    # The pool itself ends its processes by this signal after each batch.
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    while True:
        call_command("send_queued_mail", lockfile=f"{folder}/lock", **options)
        time.sleep(_EMPTY_SECONDS)


def enqueue(count: int, *, rendered: bool) -> float:
    """Enqueue the emails with one ``send_many`` call, and return the duration in seconds."""
    # Models can be imported only after Django is set up.
    from post_office import mail  # noqa: PLC0415
    from post_office.models import EmailTemplate  # noqa: PLC0415

    parameters = json.loads((MAIL / "parameters.json").read_text())
    stored = EmailTemplate.objects.get(name="ORDER")
    # post_office compiles a stored template again for every email, so it is faster to pass it finished text.
    jinja = Environment(loader=FileSystemLoader(MAIL / "ORDER"), autoescape=select_autoescape())
    files = {"subject": "subject.txt", "message": "body.txt", "html_message": "body.html"}
    compiled = {argument: jinja.get_template(name) for argument, name in files.items()}

    def build_content() -> dict[str, Any]:
        if rendered:
            return {argument: template.render(parameters) for argument, template in compiled.items()}
        return {"template": stored, "context": parameters, "render_on_delivery": True}

    began = time.perf_counter()
    mail.send_many(
        [
            {"recipients": [f"Ayşe Yılmaz <customer{number}@example.com>"], "sender": "Shop <shop@example.com>"}
            | build_content()
            for number in range(count)
        ]
    )
    return time.perf_counter() - began


def prepare() -> None:
    """Create the tables and store the template."""
    from post_office.models import EmailTemplate  # noqa: PLC0415

    call_command("migrate", verbosity=0)
    files = {"subject": "subject.txt", "content": "body.txt", "html_content": "body.html"}
    texts = {field: (MAIL / "ORDER" / name).read_text().strip() for field, name in files.items()}
    EmailTemplate.objects.create(name="ORDER", **texts)


def main() -> None:
    """Run one command."""
    command, *arguments = sys.argv[1:]
    if command == "work":
        processes, threads, batch_size = map(int, arguments)
        set_up(THREADS_PER_PROCESS=threads, BATCH_SIZE=batch_size)
        deliver_until_terminated(processes=processes)
    elif command == "enqueue":
        set_up()
        print(enqueue(int(arguments[0]), rendered="--rendered" in arguments))
    else:
        set_up()
        prepare()


if __name__ == "__main__":
    main()
