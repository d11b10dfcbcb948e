"""Check that erasures of personal data are recorded, and that sensitive parameters are encrypted."""

import os
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from outbox_mail.errors import ConfigurationError
from outbox_mail.mail.outbox import MAIL
from outbox_mail.mail.secrets.keys import SETTING, parse_encryption_keys
from outbox_mail.mail.secrets.stored_parameters import HAS_CLEAR_SECRET_SQL, SECRETS
from outbox_mail.mail.templates.names import PRERENDERED
from outbox_mail.operations.doctor.configuration import describe_missing_keys
from outbox_mail.operations.doctor.finding import CheckResult, report_ok, report_problem, report_warning
from outbox_mail.operations.privacy.erasure_log import ERASE, FORGET
from outbox_mail.outbox.status import Status
from outbox_mail.settings import Settings

_RECENT_MESSAGES: Final = 1000


def check_erasures(connection: Connection[Any], settings: Settings) -> CheckResult | list[CheckResult]:
    """Report where erasures of personal data are recorded, and warn if the erasure list file is not writable."""
    if settings.erasure_list:
        path = Path(settings.erasure_list)
        if os.access(path if path.exists() else path.parent, os.W_OK):
            return report_ok("erasures", f"listed in {path}")
        return report_warning(
            "erasures",
            f"{path} is not writable here, so erasures will fail",
            "Fix the file's permissions so that this process can append to it",
        )
    query = "SELECT FROM outbox_journal WHERE action = ANY (%s) LIMIT 1"
    if connection.execute(query, [[ERASE, FORGET]]).fetchone() is None:
        return []
    return report_ok(
        "erasures", "recorded only in the audit log. Set OUTBOX_MAIL_ERASURE_LIST to reapply them after a restore"
    )


def check_secrets(connection: Connection[Any], settings: Settings) -> CheckResult | list[CheckResult]:
    """Report whether sensitive parameters are encrypted, and warn if the workers have a key that a producer lacks."""
    if settings.only_events:
        return []
    try:
        keys = parse_encryption_keys(settings.parameter_keys.get_secret_value())
    except ConfigurationError as error:
        return report_problem(
            "secrets", str(error), f"Set {SETTING} to valid keys. Workers cannot start until this is fixed"
        )
    if keys is None:
        consequence = f"{SETTING} is not set: sensitive parameters are stored in clear text until they are removed"
        return report_ok("secrets", describe_missing_keys(settings, consequence))
    unencrypted = connection.execute(
        f"""SELECT DISTINCT m.template
            FROM (SELECT status, template, parameters FROM {MAIL.table} ORDER BY id DESC LIMIT {_RECENT_MESSAGES}) m
            WHERE m.status = '{Status.PENDING}'
                AND ({HAS_CLEAR_SECRET_SQL} OR m.template = '{PRERENDERED}' AND NOT m.parameters ? '{SECRETS}')"""
    ).fetchall()
    if unencrypted:
        return report_warning(
            "secrets",
            f"the producer of {', '.join(sorted(name for (name,) in unencrypted))} has no encryption key",
            f"Set {SETTING} for that producer. Then run outbox-mail encrypt for the emails that are already queued",
        )
    return report_ok("secrets", f"encrypted with the key {keys.ids[0]} until the email is SENT")
