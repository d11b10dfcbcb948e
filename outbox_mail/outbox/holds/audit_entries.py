"""Recognises the audit log entries that are about holds."""

from __future__ import annotations

from typing import Final

from outbox_mail.outbox.audit_log import END, RESUME
from outbox_mail.outbox.holds.kinds import HoldKind

IS_PAUSE_END: Final = f"""(j.action = '{END}' OR j.action = '{RESUME}'
    AND j.about ->> 'kind' IS DISTINCT FROM '{HoldKind.BREAKER}' AND j.about -> 'cancelled' IS NULL)"""
"""Matches an entry ``j`` that ended a pause or maintenance window.

A resume that only closed a circuit breaker or cancelled a planned window does not match.
"""
