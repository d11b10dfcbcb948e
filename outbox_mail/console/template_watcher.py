"""Watches the template folders under ``outbox-mail dev``, and reports errors in the terminal."""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from outbox_mail.errors import OutboxMailError, TemplateError
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.storage.file_cache import Signature, read_file_fingerprint
from outbox_mail.operations.preview import build_sample_preview
from outbox_mail.telemetry.escape import escape_control_characters

_POLL_SECONDS: Final = 0.25

_Fingerprints = dict[Path, Signature | None]


class TemplateWatcher:
    """Detects saved template files. ``open_templates`` must return a library that has cached nothing."""

    def __init__(self, folders: Sequence[Path], open_templates: Callable[[], Templates]) -> None:
        self.revision = ""
        """Changes whenever a file is saved. An open preview reloads when it sees a new value."""
        self._folders = folders
        self._open_templates = open_templates
        self._polled: _Fingerprints | None = None
        self._checked: _Fingerprints | None = None
        self._errors: list[str] = []

    def start(self) -> None:
        """Poll in a background thread until the process exits."""
        threading.Thread(target=self._run, name="template-watcher", daemon=True).start()

    def _run(self) -> None:
        while True:
            self.poll()
            time.sleep(_POLL_SECONDS)

    def poll(self) -> None:
        """If files have changed, set a new revision and print the errors that are new."""
        previous, self._polled = self._polled, _read_fingerprints(self._folders)
        # While an editor saves a file, it can be empty or missing. Wait until two polls agree.
        if self._polled != previous or self._polled == self._checked:
            return
        self._checked = self._polled
        self.revision = str(time.time_ns())
        errors = self._find_errors()
        for error in errors:
            if error not in self._errors:
                sys.stderr.write(f"Template error: {escape_control_characters(error)}\n")
        if self._errors and not errors:
            sys.stderr.write("All template errors are fixed.\n")
        self._errors = errors

    def _find_errors(self) -> list[str]:
        errors = []
        try:
            templates = self._open_templates()
            for name in templates.list_names():
                messages = [error.message_without_requeue_hint for error in _check_template(templates, name)]
                # Without the template's name, an error in a shared layout is the same for all that use it.
                errors += [message.removeprefix(f"template {name!r}, ") for message in messages]
        except OutboxMailError as error:
            errors.append(str(error))
        return list(dict.fromkeys(errors))


def _check_template(templates: Templates, name: str) -> Iterator[TemplateError]:
    """Compile the template and render its samples in every locale, and yield each locale's first error."""
    try:
        samples = templates.get_manifest(name).samples
        locales = templates.list_locales(name)
    except TemplateError as error:
        yield error
        return
    for locale in (None, *locales):
        try:
            if not samples:
                templates.analyze(name, locale)
            for sample in samples:
                build_sample_preview(templates, name, sample, locale=locale).render(templates)
        except TemplateError as error:
            yield error


def _read_fingerprints(folders: Sequence[Path]) -> _Fingerprints:
    fingerprints = {}
    for folder in folders:
        for parent, subfolders, files in os.walk(folder):
            subfolders[:] = [name for name in subfolders if not name.startswith(".")]
            for name in files:
                # Editors write hidden swap files while the author types.
                if name.startswith("."):
                    continue
                path = Path(parent, name)
                with suppress(TemplateError):  # A template that needs an unreadable file reports it.
                    fingerprints[path] = read_file_fingerprint(path)
    return fingerprints
