"""Opens circuit breakers for tests that need one as a precondition."""

import time

from outbox_mail.outbox import provider_holds
from outbox_mail.outbox.policy.model import Circuit


def open_circuit(connection, outbox, provider, failure):
    """Open a confirmed circuit whose first probe is due in 10 s. Return the id of the hold."""
    now = time.time()
    return provider_holds.open_circuit(connection, outbox, provider, Circuit(now, 10, now + 10), failure)
