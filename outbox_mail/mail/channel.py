"""E-mail as a channel of the outbox: how a row becomes a composed mail."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row

from outbox_mail.errors import BusyError, DatabaseUnavailableError, TemplateError
from outbox_mail.mail.attachments.content import LoadedAttachment
from outbox_mail.mail.attachments.deserialize import refs_from_json
from outbox_mail.mail.attachments.stores import Stores
from outbox_mail.mail.compose import compose
from outbox_mail.mail.compose.content import Version
from outbox_mail.mail.compose.dkim import Dkim
from outbox_mail.mail.compose.prerendered import ready_made_content
from outbox_mail.mail.message import Message, message_from_row
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.providers.base import Composed
from outbox_mail.mail.secrets.bulk_update import remove_sent_secrets
from outbox_mail.mail.secrets.keys import Keys
from outbox_mail.mail.secrets.stored_parameters import decrypted, names_in, without_secrets
from outbox_mail.mail.sender_domains import SenderDomains
from outbox_mail.mail.staging_safeguards import Staging
from outbox_mail.mail.templates import TemplatePolicy, Templates
from outbox_mail.mail.templates.manifest import OF_READY_MADE
from outbox_mail.mail.templates.names import READY_MADE
from outbox_mail.mail.templates.placeholders import stand_in, stand_ins
from outbox_mail.outbox.records import Outbox

_NO_POLICY: Final = TemplatePolicy()
# A message without what may be large.
_GLANCE: Final = f"""SELECT id, claims, attempt_count, created_at, priority, tags, "to", cc, bcc, template,
        schema_version, NULL AS parameters, NULL AS attachments
    FROM {MAIL.table} WHERE id = ANY (%s)"""


@dataclass(frozen=True, slots=True)
class MailChannel:
    """The parts that make a mail of a row. One instance serves all threads of a process."""

    templates: Templates
    stores: Stores
    default_sender: str
    message_id_domain: str
    load_seconds: float
    """How long the attachments of one mail may take to load."""
    dkim: Dkim | None = None
    """What signs the mails, if anything."""
    staging: Staging | None = None
    """What keeps mail from its recipients where this is not production."""
    keep: Callable[[Version], None] = lambda _version: None
    """Has the version of a template kept, so that its mails can be shown as they were. Returns at once."""
    keys: Keys | None = None
    """What decrypts sensitive parameters, if they are encrypted."""
    outbox: Outbox = MAIL
    sender_domains: SenderDomains | None = None
    """The only ones that mail may be from, if there are any."""

    def at_most_once(self) -> Sequence[str]:
        """The templates whose mails are never sent a second time."""
        try:
            return self.templates.at_most_once_names()
        except TemplateError as error:
            # A place of templates can't be read, as the database when it is down: nothing is claimed until it can.
            raise DatabaseUnavailableError(str(error)) from error

    def policy(self, kind: str) -> TemplatePolicy:
        """What the template says of its mails. One that can't be read says nothing; ``prepare`` tells why."""
        try:
            return self.templates.policy(kind)
        except TemplateError:
            return _NO_POLICY

    def read(self, row: Mapping[str, Any]) -> Message:
        """The message of a claimed row."""
        return message_from_row(row)

    def prepare(self, message: Message) -> Composed:
        """Render the template, load the attachments, compose and sign the mail."""
        parameters = message.parameters
        if encrypted := names_in(parameters):
            parameters = decrypted(message.id, parameters, self.keys)
        if message.template == READY_MADE:
            # Its attachments are pieces of its content.
            content = ready_made_content(parameters, self._loaded(message))
            attachments: Sequence[LoadedAttachment] = ()
            leaving: Mapping[str, Any] = stand_ins(OF_READY_MADE, 1, parameters)
        else:
            content = self.templates.render(
                message.template, parameters, locale=message.locale, schema_version=message.schema_version
            )
            if content.made_of is not None:
                self.keep(content.made_of)
            attachments, leaving = self._loaded(message), content.stand_ins
        mail = compose(
            message,
            content,
            attachments,
            default_sender=self.default_sender,
            message_id_domain=self.message_id_domain,
            dkim=self.dkim,
            staging=self.staging,
        )
        if self.sender_domains is not None:
            self.sender_domains.require(mail.envelope_sender)
        if encrypted or leaving:
            secret = {name: stand_in(parameters[name]) for name in encrypted} | dict(leaving)
            mail = replace(mail, remains=without_secrets(parameters, secret))
        return mail

    def remove_secrets(self, connection: Connection[Any], ids: Sequence[UUID]) -> None:
        """Remove the sensitive parameters from these SENT rows."""
        remove_sent_secrets(connection, self.templates, ids)

    def _loaded(self, message: Message) -> tuple[LoadedAttachment, ...]:
        if message.attachments == []:
            return ()
        return self.stores.load(refs_from_json(message.attachments), timeout_seconds=self.load_seconds)

    def alike(
        self, connection: Connection[Any], routes: Any, message: Message, busy: BusyError, ids: Collection[UUID]
    ) -> list[UUID]:
        """Those for the same recipient domain, or by the same providers."""
        with connection.cursor(row_factory=class_row(Message)) as cursor:
            others = cursor.execute(_GLANCE, [list(ids)]).fetchall()
        if busy.domain:
            return [other.id for other in others if busy.domain in _domains(other)]
        order = routes.order(message, _domains(message))
        return [other.id for other in others if routes.order(other, _domains(other)) == order]


def _domains(message: Message) -> list[str]:
    """As they stand in the row. One in another script than the limit's is not recognised, and is met in its turn."""
    texts = (*message.to, *message.cc, *message.bcc)
    return [text.rpartition("@")[2].rstrip("> ").lower() for text in texts]
