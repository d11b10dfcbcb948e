"""A mail as it was sent: its template as it was then, with the parameters that its row has."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from psycopg import Connection

from outbox_mail.errors import AttachmentError, ConfigurationError, DeliveryError, ErrorClass, TemplateError
from outbox_mail.mail.templates.names import READY_MADE
from outbox_mail.operations.messages import queries
from outbox_mail.outbox.status import Status

if TYPE_CHECKING:
    from outbox_mail.mail.attachments.content import LoadedAttachment
    from outbox_mail.mail.compose.content import RenderedContent, Version
    from outbox_mail.mail.message import AttachmentRef
    from outbox_mail.mail.templates import Templates
    from outbox_mail.settings import Settings

_STORE_SECONDS: Final = 2.0
"""How long the attachments' stores are asked, all together."""
_MOST_VERSIONS: Final = 20
"""So many stay in memory."""
_COMPOSED: Final = "Its producer composed it. All of it may be secret, so nothing is shown"
_TODAY: Final = "This is what its template makes of it today."


@dataclass(frozen=True, slots=True)
class AsSent:
    """What a reader got, or as much of it as can be told."""

    subject: str | None
    """None: nothing can be shown, and ``doubt`` says why."""
    html: str | None
    """With the template's own pictures in it, so that a browser shows it."""
    text: str | None
    exact: bool
    """It is what was sent, in every character."""
    doubt: str
    """Why it may differ from what was sent, in whole sentences; empty when it is exact."""
    attachments: Sequence[str] = ()
    """Their names."""
    to: Sequence[str] = ()
    """As the mail shows them."""
    sent_at: datetime | None = None


class TemplatesOf:
    """The templates that mails are shown with. Who shows many mails makes one, and each template is read once."""

    def __init__(self, connection: Connection[Any], settings: Settings) -> None:
        self.today = cache(partial(_of_today, connection, settings))
        """Raises ``ConfigurationError``."""
        self.kept = lru_cache(_MOST_VERSIONS)(partial(_kept, connection))
        """One version and its templates, by the version's id; None: it is not kept."""


def as_sent(connection: Connection[Any], id_: UUID, settings: Settings, templates: TemplatesOf | None = None) -> AsSent:
    """The mail of a message, also of one in the archive. Changes nothing.

    Parameters that its template calls sensitive, then or by now, are hidden behind stand-ins. Raises ``NotFoundError``.
    """
    # Jinja2 and its like take longer to load than all the rest.
    from outbox_mail.operations.preview import standalone_html  # noqa: PLC0415

    row = queries.show(connection, id_, parameters=True)
    refs = _refs(row)
    known: dict[str, Any] = {
        "attachments": tuple(ref.filename for ref in refs),
        "to": tuple(row["to"]),
        "sent_at": row["sent_at"],
    }
    try:
        content, doubts = _rendered(row, templates or TemplatesOf(connection, settings))
    except (DeliveryError, ConfigurationError) as error:
        told = error.without_requeue if isinstance(error, DeliveryError) else str(error)
        return AsSent(None, None, None, exact=False, doubt=f"{told}.", **known)
    doubts += _gone(refs, settings)
    return AsSent(
        content.subject,
        standalone_html(content),
        content.text,
        exact=not doubts,
        doubt=" ".join(doubts),
        **known,
    )


def eml_as_sent(connection: Connection[Any], id_: UUID, settings: Settings) -> tuple[bytes, str]:
    """The whole mail with its attachments, in RFC 5322, and the doubt as in ``as_sent``.

    It is signed if keys are set. Raises ``NotFoundError``, and ``DeliveryError`` where ``as_sent`` shows nothing.
    """
    from outbox_mail.mail.attachments.stores import Stores  # noqa: PLC0415 - as above
    from outbox_mail.mail.from_address import dkim_of  # noqa: PLC0415
    from outbox_mail.operations.preview import composed_message  # noqa: PLC0415

    row = queries.show(connection, id_, parameters=True)
    content, doubts = _rendered(row, TemplatesOf(connection, settings))
    stores = Stores(settings.attachment_stores)
    loaded: list[LoadedAttachment] = []
    for ref in _refs(row):
        try:
            loaded += stores.load([ref], timeout_seconds=settings.send_deadline_seconds)
        except AttachmentError as error:
            doubts.append(f"Left out: {error.without_requeue}.")
    mail = composed_message(
        row,
        content,
        default_sender=settings.default_sender,
        message_id_domain=settings.message_id_domain,
        dkim=dkim_of(settings),
        attachments=loaded,
    )
    return mail.data, " ".join(doubts)


def _rendered(row: Mapping[str, Any], known: TemplatesOf) -> tuple[RenderedContent, list[str]]:
    """The template's output, and why it may differ from what was sent."""
    from outbox_mail.operations.preview import wanted_message  # noqa: PLC0415 - as above

    if row["template"] == READY_MADE:
        raise TemplateError("template_not_found", _COMPOSED)
    kept = known.kept(row["template_version"]) if row["template_version"] else None
    version, templates = kept or (None, known.today())
    manifest = None
    if version is not None:
        with suppress(ConfigurationError):
            try:
                manifest = known.today().manifest(row["template"])
            except TemplateError as error:
                # It was removed, or can't be read here. A broken one may call anything sensitive.
                if error.code != "template_not_found" and error.error_class is ErrorClass.PERMANENT:
                    raise
    wanted = wanted_message(templates, row, also=manifest)
    doubts = list(_doubts(row, version))
    if wanted.parameters != row["parameters"]:
        doubts.append("What its template calls sensitive is hidden here.")
    return wanted.rendered(templates), doubts


def _doubts(row: Mapping[str, Any], version: Version | None) -> Iterator[str]:
    from outbox_mail.mail.templates.version import programs  # noqa: PLC0415 - as above

    if row["status"] != Status.SENT:
        yield f"It has not been sent. {_TODAY}"
        return
    if row["template_version"] is None:
        yield f"The worker that sent it did not write down which version of the template it used. {_TODAY}"
    elif version is None:
        yield f"The version of its template is not kept in the database. {_TODAY}"
    elif version.made_by != programs():
        yield f"It was made by {version.made_by}, and is shown by {programs()}: these may differ in details."
    if row["staging"]:
        yield f"It was sent outside production ({row['staging']}): its recipients and subject may have been others."
    if any(each["error_class"] == "unknown" or each["error_code"] == "recipients_deferred" for each in row["attempts"]):
        yield "An attempt before the last one may have reached somebody, with the template as it was at that time."


def _kept(connection: Connection[Any], version: UUID) -> tuple[Version, Templates] | None:
    from outbox_mail.mail.templates import snapshots  # noqa: PLC0415 - as above

    found = snapshots.read(connection, version)
    return (found, as_kept(found)) if found else None


def as_kept(version: Version) -> Templates:
    """A template as mail was sent with it, with its layouts of that time."""
    from outbox_mail.mail.templates import Templates  # noqa: PLC0415 - as above
    from outbox_mail.mail.templates.sources import FixedShelf, Tree, TreePath  # noqa: PLC0415

    shelf = FixedShelf("as it was sent: ", Tree(version.files))
    return Templates([TreePath(shelf)], default_locale=version.default_locale)


def _of_today(connection: Connection[Any], settings: Settings) -> Templates:
    from outbox_mail.mail.templates import Templates  # noqa: PLC0415 - as above
    from outbox_mail.mail.templates.database_source import DatabaseShelf  # noqa: PLC0415
    from outbox_mail.mail.templates.sources import open_places  # noqa: PLC0415

    shelf = DatabaseShelf(lambda: nullcontext(connection))
    return Templates(open_places(settings.templates, shelf), default_locale=settings.default_locale)


def _refs(row: Mapping[str, Any]) -> Sequence[AttachmentRef]:
    from outbox_mail.mail.attachments.deserialize import refs_from_json  # noqa: PLC0415 - as above

    with suppress(AttachmentError):
        return refs_from_json(row["attachments"])
    return ()


def _gone(refs: Sequence[AttachmentRef], settings: Settings) -> Iterator[str]:
    from outbox_mail.mail.attachments.stores import Stores  # noqa: PLC0415 - as above

    if not refs:
        return
    stores, give_up_at = Stores(settings.attachment_stores), time.monotonic() + _STORE_SECONDS
    for ref in refs:
        left = give_up_at - time.monotonic()
        try:
            if left > 0 and stores.has(ref.storage_ref, timeout_seconds=left):
                continue
            yield f"The attachment {ref.filename} is {'gone' if left > 0 else 'in a store that is slow to answer'}."
        except AttachmentError as error:
            yield f"The attachment {ref.filename} can't be looked for: {error.without_requeue}."
