"""The ``Recipient`` class, which applications pass to ``enqueue()`` to address an email to someone by name."""

from dataclasses import dataclass

from outbox_mail.mail.addresses.display_names import clean_display_name
from outbox_mail.mail.addresses.mailbox import format_mailbox
from outbox_mail.outbox.write.lazy_strings import convert_to_string


@dataclass(frozen=True, slots=True)
class Recipient:
    """A display name and an email address, for ``to``, ``cc``, ``bcc``, ``reply_to`` or ``sender``.

    The name is only ever a name: whatever it contains, it neither raises an error nor adds a recipient. Line breaks
    and control characters become spaces, text direction controls are removed, and a name is shortened to 320
    characters. The address is validated when the email is enqueued.

    ``str(recipient)`` returns ``Name <address>`` with the name cleaned and quoted, so a ``Recipient`` also works in
    Django's ``send_mail()`` and ``EmailMessage``.
    """

    name: str | None
    """Any text, including a lazy translation, or None."""
    address: str
    """One address without a name, such as ``ayse@example.com``."""

    def __str__(self) -> str:
        name = ""
        if self.name is not None:
            name = clean_display_name(convert_to_string(self.name))
        return format_mailbox(name, convert_to_string(self.address))
