"""Keeping templates in the database: push, activate, and what was there before."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.errors import NotFoundError, RefusedError, TemplateError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.templates import Templates
from outbox_mail.mail.templates.database_source import Unit, active_units, tree_files
from outbox_mail.mail.templates.names import is_template_name
from outbox_mail.mail.templates.sources import AnyPath, FixedShelf, Tree, TreePath, content_hash
from outbox_mail.operations.filters import storable
from outbox_mail.operations.messages.actions import who, why
from outbox_mail.operations.templates.read_folder import read_folder
from outbox_mail.outbox import audit_log
from outbox_mail.outbox.db.locks import AdvisoryLock

# A lock on the table would need the right to change what is in it.
_LOCK = f"SELECT pg_advisory_xact_lock({AdvisoryLock.TEMPLATES})"


@dataclass(frozen=True, slots=True)
class Version:
    """One version of a template or a folder of layouts; ``active`` is the one that mail is rendered with."""

    name: str
    version: int
    content_hash: str
    created_at: datetime
    created_by: str
    reason: str
    active: bool
    activated_at: datetime | None
    """When it last became active; None: never."""
    activated_by: str | None
    activation_reason: str | None


@dataclass(frozen=True, slots=True)
class Pushed:
    """What became of one folder: ``changed`` is false when the active version has the same files."""

    name: str
    version: int
    changed: bool


_VERSIONS = """SELECT v.*, v.version = active.version AS active, last.activated_at, last.activated_by,
        last.reason AS activation_reason
    FROM email_template_versions v
    JOIN LATERAL (SELECT a.version FROM email_template_activations a WHERE a.name = v.name ORDER BY a.id DESC LIMIT 1)
        active ON true
    LEFT JOIN LATERAL (SELECT a.* FROM email_template_activations a WHERE a.name = v.name AND a.version = v.version
        ORDER BY a.id DESC LIMIT 1) last ON true"""


def push(
    connection: Connection[Any],
    folder: Path,
    names: Iterable[str] = (),
    *,
    by: str,
    reason: str,
    others: Sequence[AnyPath] = (),
) -> list[Pushed]:
    """Store the templates and folders of layouts in ``folder``, or those in ``names``, and make them active together.

    One transaction: either all are active or nothing was stored. What has the files of an older version becomes active
    as that one. Before, every template that may be touched is compiled with its layouts, in each of its locales;
    ``others`` are the places beside the database that layouts may come from.

    Raises ``UsageError`` for what can't be pushed (links, unknown kinds of files, sizes, names), ``NotFoundError`` for
    a name that the folder does not have, ``RefusedError`` for a template that does not compile, with file and line.
    """
    by, reason = who(by), why(reason)
    units = read_folder(folder, tuple(names))
    with connection.transaction():
        connection.execute(_LOCK)
        active = active_units(connection)
        before = {name: (version, content_hash(files)) for (name, version), files in active.items()}
        hashes = {name: content_hash(files) for name, files in units.items()}
        changed = {name: files for name, files in units.items() if before.get(name, (0, ""))[1] != hashes[name]}
        _require_sound(active, changed, others)
        versions = {name: _stored(connection, name, files, hashes[name], by, reason) for name, files in changed.items()}
        for name, version in versions.items():
            _activate(connection, name, version, by, reason)
        if versions:
            audit_log.note(connection, MAIL, "push", by=by, reason=reason, about={"templates": versions})
    return [
        Pushed(name, versions[name] if name in versions else before[name][0], name in versions)
        for name in sorted(units)
    ]


def activate(
    connection: Connection[Any], name: str, version: int, *, by: str, reason: str, others: Sequence[AnyPath] = ()
) -> Pushed:
    """Make a version the active one, in one transaction; compiled before, as ``push`` does.

    Raises ``NotFoundError`` when there is no such version, ``RefusedError`` when it does not compile with the layouts
    that are active now.
    """
    by, reason = who(by), why(reason)
    storable("name", name)
    with connection.transaction():
        connection.execute(_LOCK)
        active = active_units(connection)
        if (name, version) in active:
            return Pushed(name, version, changed=False)
        _require_sound(active, {name: _files(connection, name, version)}, others)
        _activate(connection, name, version, by, reason)
        audit_log.note(connection, MAIL, "activate", by=by, reason=reason, about={"templates": {name: version}})
    return Pushed(name, version, changed=True)


def with_version(
    connection: Connection[Any], name: str, version: int, *, default_locale: str, others: Sequence[AnyPath] = ()
) -> Templates:
    """All templates as they are active, but ``name`` in another version, to see what mail it would make.

    ``others`` as in ``push``. Raises ``NotFoundError`` when there is no such version.
    """
    storable("name", name)
    with connection.transaction():
        units = {unit: files for unit, files in active_units(connection).items() if unit[0] != name}
        units[name, version] = _files(connection, name, version)
    return Templates([_place(units), *others], default_locale=default_locale)


def history(connection: Connection[Any], name: str) -> list[Version]:
    """All versions of a template or folder of layouts, the newest first. Raises ``NotFoundError`` when it has none."""
    storable("name", name)
    with connection.cursor(row_factory=class_row(Version)) as cursor:
        found = cursor.execute(_VERSIONS + " WHERE v.name = %s ORDER BY v.version DESC", [name]).fetchall()
    if not found:
        raise NotFoundError(f"there is no template {name!r} in the database. See outbox-mail templates list")
    return found


def list_active(connection: Connection[Any]) -> list[Version]:
    """The active version of each template and folder of layouts, by name."""
    with connection.cursor(row_factory=class_row(Version)) as cursor:
        return cursor.execute(_VERSIONS + " WHERE v.version = active.version ORDER BY v.name").fetchall()


def _files(connection: Connection[Any], name: str, version: int) -> dict[str, bytes]:
    rows = connection.execute(
        "SELECT path, content FROM email_template_files WHERE name = %s AND version = %s", [name, version]
    ).fetchall()
    if not rows:
        raise NotFoundError(
            f"{name!r} has no version {version} in the database. See outbox-mail templates history {name}"
        )
    return {path: bytes(content) for path, content in rows}


def _place(units: dict[Unit, dict[str, bytes]]) -> TreePath:
    return TreePath(FixedShelf("", Tree(tree_files(units))))


def _stored(
    connection: Connection[Any], name: str, files: Mapping[str, bytes], hash_: str, by: str, reason: str
) -> int:
    same = connection.execute(
        "SELECT max(version) FROM email_template_versions WHERE name = %s AND content_hash = %s", [name, hash_]
    ).fetchone()
    if same is not None and same[0] is not None:
        return int(same[0])
    made = connection.execute(
        """INSERT INTO email_template_versions (name, version, content_hash, created_by, reason)
            SELECT %(name)s, coalesce(max(version), 0) + 1, %(hash)s, %(by)s, %(reason)s
            FROM email_template_versions WHERE name = %(name)s RETURNING version""",
        {"name": name, "hash": hash_, "by": by, "reason": reason},
    ).fetchone()
    assert made is not None  # noqa: S101 - an INSERT of an aggregate gives one row
    with connection.cursor() as cursor:
        cursor.executemany(
            "INSERT INTO email_template_files (name, version, path, content) VALUES (%s, %s, %s, %s)",
            [(name, made[0], path, content) for path, content in files.items()],
        )
    return int(made[0])


def _activate(connection: Connection[Any], name: str, version: int, by: str, reason: str) -> None:
    connection.execute(
        "INSERT INTO email_template_activations (name, version, activated_by, reason) VALUES (%s, %s, %s, %s)",
        [name, version, by, reason],
    )


def _require_sound(
    active: Mapping[tuple[str, int], dict[str, bytes]],
    changed: Mapping[str, Mapping[str, bytes]],
    others: Sequence[AnyPath],
) -> None:
    """Compiles what changes; all templates when layouts do."""
    units = {unit: files for unit, files in active.items() if unit[0] not in changed}
    units |= {(name, 0): dict(files) for name, files in changed.items()}
    templates = Templates([_place(units), *others])
    only_templates = all(is_template_name(name) for name in changed)
    for name in sorted(changed if only_templates else (name for name, _ in units if is_template_name(name))):
        try:
            for locale in (None, *templates.locales(name)):
                for absent in templates.examine(name, locale).absent:
                    raise RefusedError(
                        f"template {name!r}, {absent.file} line {absent.line}: there is no {absent.name!r}. "
                        "Push it, too, or mend the name; nothing was stored"
                    )
        except TemplateError as error:
            raise RefusedError(f"{error.without_requeue}. Nothing was stored or activated") from None
