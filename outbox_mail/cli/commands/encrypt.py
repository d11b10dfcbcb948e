"""The command that encrypts what is there already: encrypt."""

from __future__ import annotations

from outbox_mail.cli import options
from outbox_mail.cli.output import console, messages, print_json
from outbox_mail.cli.parsing import database, setting, template_places


def encrypt(json: options.Json = False) -> None:
    """Encrypt sensitive parameters of all messages that wait or FAILED by the newest key, the first one.

    They are taken out of messages that are SENT, and out of the archive, also without a key. Run it when there are keys
    for the first time, when a template calls something else sensitive, and before an old key goes. Leaves alone what is
    being sent. Needs the worker's login, where parts have roles.
    """
    from outbox_mail.mail.secrets.bulk_update import encrypt_all, sensitive_manifests
    from outbox_mail.mail.secrets.keys import SETTING, keys_of
    from outbox_mail.mail.templates import Templates
    from outbox_mail.outbox.db.connections import patient

    keys = keys_of(setting(SETTING) or "")
    templates = Templates(template_places())
    with database() as connection, patient(connection):
        encrypted, taken_out = encrypt_all(connection, sensitive_manifests(connection, templates), keys)
    if json:
        print_json({"encrypted": encrypted, "taken_out": taken_out, "key": keys.ids[0] if keys else None})
        return
    done = (
        f"{messages(encrypted)} encrypted by the key {keys.ids[0]}" if keys else f"{SETTING} is not set: none encrypted"
    )
    console().print(f"{done}, {messages(taken_out)} freed of secrets")
