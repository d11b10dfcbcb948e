"""For producers: what templates say of themselves, looked at when a message is asked for. Needs no Jinja2, no settings.

``manifests = Manifests("templates")`` once, then ``enqueue(session, …, manifests=manifests)``.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from outbox_mail.config.files import content_of, text_of
from outbox_mail.errors import ConfigurationError, InvalidRequestError
from outbox_mail.mail.addresses import parse_mailbox
from outbox_mail.mail.addresses.canonical import canonical_mailbox
from outbox_mail.mail.request import MessageRequest
from outbox_mail.mail.secrets.keys import keys_of_producer
from outbox_mail.mail.sender_domains import SETTING, sender_domains_of_producer
from outbox_mail.mail.templates.manifest import FILE_NAME, Manifest, parse_manifest
from outbox_mail.mail.templates.names import is_template_name
from outbox_mail.mail.templates.parameters import as_declared, read_parameters
from outbox_mail.mail.templates.placeholders import sensitive_names
from outbox_mail.text import did_you_mean

_MARKS: Final = ("subject.txt", "body.html", "body.txt", FILE_NAME)
_MAX_BYTES: Final = 200_000
_LAST_YEAR: Final = 9990
_VERSIONS: Final = range(1, 32768)


class Manifests:
    """The manifests in one or more folders, in their order; read again when a file changes. Safe for threads.

    The folders are those of the service, as the producer has them. A template that lives elsewhere, such as in the
    database, can't be looked at from here.
    """

    def __init__(self, *folders: Path | str) -> None:
        """Raises ``ConfigurationError`` when a folder is not there, or none is named."""
        self._folders = tuple(Path(folder) for folder in folders)
        for folder in self._folders or (Path(),):
            if not self._folders or not folder.is_dir():
                raise ConfigurationError(f"manifests: the folder {str(folder)!r} is not there. Name the templates' one")
        self._read: dict[Path, tuple[tuple[int, int], Manifest]] = {}
        self._lock = threading.Lock()

    def of(self, template: str) -> Manifest:
        """What the template says of itself.

        Raises ``InvalidRequestError`` for the field ``template`` when there is none, ``ConfigurationError`` when its
        manifest is broken.
        """
        for folder in self._folders if is_template_name(template) else ():
            if any((folder / template / mark).is_file() for mark in _MARKS):
                return self._manifest(folder / template / FILE_NAME)
        name = str(template)[:200]
        subjects = (file.relative_to(folder) for folder in self._folders for file in folder.rglob(_MARKS[0]))
        raise InvalidRequestError(
            "template",
            f"there is no template {name!r}",
            did_you_mean(name, filter(is_template_name, (subject.parent.as_posix() for subject in subjects)))
            or f"Make one below {' or '.join(map(str, self._folders))}, or mend the name",
        )

    def completed(self, message: MessageRequest) -> MessageRequest:
        """The message with what its template says and the caller did not: priority, expiry, schema version.

        Decimals become numbers where the template declares a number.

        Raises ``InvalidRequestError`` when there is no such template, or the parameters are not what it declares; the
        field is the parameter's path (``parameters.lines[0].quantity``), and no value is shown.
        """
        asked: Mapping[str, Any] = message
        if asked.get("template") is None:
            return message  # enqueue says so
        return complete(message, self.of(message["template"]))

    def _manifest(self, path: Path) -> Manifest:
        try:
            status = path.stat()
        except FileNotFoundError:
            return Manifest()
        except OSError as error:
            raise ConfigurationError(
                f"{path}: it can't be read ({type(error).__name__}). Check its permissions"
            ) from None
        signature = (status.st_mtime_ns, status.st_size)
        known = self._read.get(path)
        if known is not None and known[0] == signature:
            return known[1]
        try:
            manifest = parse_manifest(text_of(content_of(path, _MAX_BYTES)))
        except (OSError, ValueError) as problem:
            raise ConfigurationError(f"{path}: {problem}. Mend the file") from None
        with self._lock:
            self._read[path] = (signature, manifest)
        return manifest


def complete(message: MessageRequest, manifest: Manifest) -> MessageRequest:
    """What ``Manifests.completed`` does, for a template whose manifest is at hand."""
    completed = message.copy()
    version = message.get("schema_version") or manifest.schema_version or 1
    parameters: object = message.get("parameters") or {}
    if manifest.parameters is not None and isinstance(parameters, Mapping):
        parameters = completed["parameters"] = as_declared(manifest.parameters, parameters)
    _require_fitting(manifest, parameters, version)
    if message.get("sender") is None and manifest.sender is not None:
        _require_allowed(manifest.sender)
    completed["schema_version"] = version
    if manifest.sensitive and isinstance(parameters, Mapping) and version in _VERSIONS and keys_of_producer():
        marked = dict.fromkeys(message.get("sensitive") or ())
        hidden = [name for name in sensitive_names(manifest, version) if name in parameters]
        completed["sensitive"] = list(marked | dict.fromkeys(hidden))
    if message.get("priority") is None and manifest.priority is not None:
        completed["priority"] = manifest.priority
    if message.get("expires_at") is None and manifest.expires_after_seconds is not None:
        send_at: object = message.get("send_at")
        now = datetime.now(UTC)
        if send_at is None:
            completed["expires_at"] = now + timedelta(seconds=manifest.expires_after_seconds)
        elif isinstance(send_at, datetime) and send_at.tzinfo is not None and send_at.year < _LAST_YEAR:
            # What is no time is enqueue's to refuse.
            completed["expires_at"] = max(send_at, now) + timedelta(seconds=manifest.expires_after_seconds)
    return completed


def _require_allowed(sender: str) -> None:
    domains = sender_domains_of_producer()
    if domains is not None and not domains.allow(parse_mailbox(canonical_mailbox("template", sender)).envelope):
        raise InvalidRequestError(
            "template",
            f"{SETTING} does not name the domain of its sender",
            f"Add it there, or mend the template's {FILE_NAME}",
        )


def _require_fitting(manifest: Manifest, parameters: object, version: object) -> None:
    newest = manifest.schema_version
    if version in _VERSIONS and isinstance(version, int) and newest is not None and version > newest:
        raise InvalidRequestError(
            "schema_version", f"the template reads up to {newest}", "Bring its newer version here, or pass an older one"
        )
    if (
        manifest.parameters is None
        or not isinstance(parameters, Mapping)
        or not isinstance(version, int)
        or version not in _VERSIONS
    ):
        return  # nothing is declared, or enqueue itself has something to say
    values, problem = read_parameters(
        manifest.parameters, manifest.upgrades, parameters, version=version, newest=newest
    )
    if problem is not None:
        raise InvalidRequestError(
            problem.path, f"it {problem.problem}", f"Pass what the template's {FILE_NAME} declares"
        )
    if unknown := sorted(str(name) for name in values.keys() - manifest.parameters.keys()):
        raise InvalidRequestError(
            f"parameters.{unknown[0][:100]}",
            "the template declares no such parameter",
            f"Use {', '.join(sorted(manifest.parameters))}, or declare it in {FILE_NAME}",
        )
