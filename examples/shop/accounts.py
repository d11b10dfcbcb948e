"""Password resets, using a high-priority email that expires after 15 minutes."""

import hashlib
import secrets
from datetime import UTC, datetime, timedelta
from uuid import UUID

from sqlalchemy.orm import Session

from examples.shop.models import Customer, PasswordReset
from outbox_mail import Priority, Recipient, enqueue

CODE_LIFETIME = timedelta(minutes=15)


def request_password_reset(session: Session, customer: Customer) -> UUID:
    """Store the digest of a new reset code and enqueue an email with the code. The caller commits.

    The email has high priority, so it overtakes any backlog. It is not sent once the code has expired.
    """
    code = f"{secrets.randbelow(1_000_000):06d}"
    expires_at = datetime.now(UTC) + CODE_LIFETIME
    session.add(
        PasswordReset(
            customer_id=customer.id, code_digest=hashlib.sha256(code.encode()).hexdigest(), expires_at=expires_at
        )
    )
    return enqueue(
        session,
        to=Recipient(name=customer.name, address=customer.email),
        template="PASSWORD_RESET_CODE",
        parameters={"customer": {"name": customer.name}, "code": code, "minutes": CODE_LIFETIME.seconds // 60},
        sensitive=["code"],
        locale=customer.locale,
        priority=Priority.HIGH,
        expires_at=expires_at,
        entity=("customer", customer.id),
        tags=["shop", "account"],
    )
