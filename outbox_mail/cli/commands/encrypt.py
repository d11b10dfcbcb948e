"""The ``encrypt`` command."""

from contextlib import nullcontext

import typer

from outbox_mail.cli import options
from outbox_mail.cli.environment import (
    TEMPLATES_VARIABLE,
    connect_database,
    open_template_sources,
    read_default_locale,
    read_setting,
)
from outbox_mail.cli.output import format_message_count, print_json
lazy from outbox_mail.mail.search.indexer import reindex_subjects
lazy from outbox_mail.mail.secrets.bulk_update import (
    count_emails_with_other_keys,
    count_unencrypted_emails,
    encrypt_or_remove_stored_secrets,
    list_unreadable_templates,
    load_sensitive_manifests,
)
lazy from outbox_mail.mail.secrets.keys import SETTING, parse_encryption_keys
lazy from outbox_mail.mail.template_usage import has_templated_emails
lazy from outbox_mail.mail.templates import Templates
lazy from outbox_mail.mail.templates.storage.sources import EMPTY_SOURCE
lazy from outbox_mail.operations.messages.subjects import SubjectRenderer
lazy from outbox_mail.outbox.db.connections import extend_timeout


def encrypt(json: options.Json = False) -> None:
    """Encrypt the sensitive parameters of existing messages.

    The parameters of PENDING and FAILED messages are encrypted with the first (newest) configured key. In SENT and
    archived messages, sensitive parameters are deleted instead, which requires no key. Messages that are being sent
    are skipped. Exits with 1 if a template.toml cannot be read, or if an unsent message still has a secret in
    plaintext or needs another key.

    Run this after first configuring keys, after marking a parameter as sensitive, and before removing an old key. If
    you use database roles, connect with the worker role.
    """
    keys = parse_encryption_keys(read_setting(SETTING) or "")
    with connect_database() as connection, extend_timeout(connection):
        is_optional = read_setting(TEMPLATES_VARIABLE) is None and not has_templated_emails(connection)
        sources = [EMPTY_SOURCE] if is_optional else open_template_sources()
        templates = Templates(sources, default_locale=read_default_locale())
        manifests = load_sensitive_manifests(connection, templates)
        encrypted, taken_out = encrypt_or_remove_stored_secrets(connection, manifests, keys)
        subjects = SubjectRenderer(lambda: nullcontext(connection), lambda: templates)
        reindex_subjects(connection, manifests, subjects.render_for_index)
        key_id = keys.ids[0] if keys else None
        remaining = count_emails_with_other_keys(connection, key_id) if key_id else 0
        unencrypted = count_unencrypted_emails(connection, manifests)
        unreadable = list_unreadable_templates(templates)
    if json:
        print_json(
            {
                "encrypted": encrypted,
                "taken_out": taken_out,
                "key": key_id,
                "remaining": remaining,
                "unencrypted": unencrypted,
                "unreadable_templates": unreadable,
            }
        )
    else:
        if keys:
            summary = f"{format_message_count(encrypted)} encrypted with key {key_id}"
        else:
            summary = f"{SETTING} is not set, so nothing was encrypted"
        typer.echo(f"{summary}, secrets removed from {format_message_count(taken_out)}")
    problems = []
    if remaining:
        problems.append(
            f"another key is still needed for {format_message_count(remaining)}. Check that {SETTING} "
            "lists the old keys, and run the command again once no such message is being sent"
        )
    if unencrypted:
        if keys:
            remedy = (
                "Run the command again once no such message is being sent, "
                "and check that the application has the keys too"
            )
        else:
            remedy = f"Set {SETTING}, and run the command again"
        problems.append(f"sensitive parameters are still unencrypted in {format_message_count(unencrypted)}. {remedy}")
    if unreadable:
        problems.append(
            f"cannot read the template.toml of {', '.join(unreadable)}, so secrets may remain. "
            "Fix what outbox-mail templates check reports, and run the command again"
        )
    for problem in problems:
        typer.echo(f"outbox-mail: {problem}", err=True)
    if problems:
        raise typer.Exit(1)
