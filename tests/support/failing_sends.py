"""Send an email to an SMTP server that is expected to fail or stall."""

import pytest

from outbox_mail.errors import ProviderError
from outbox_mail.mail.providers.base import Deadline, Provider
from outbox_mail.testing.sample_emails import build_composed_email
from outbox_mail.testing.sink import Fault, Sink
from tests.support.monotonic_clock import freeze_clock_until


def send_expecting_error(provider: Provider, seconds: float = 60, body: bytes = b"Hello.\r\n") -> ProviderError:
    """Send an email that must fail, and return the error."""
    with pytest.raises(ProviderError) as caught:
        provider.send(build_composed_email(body=body), Deadline.after(seconds))
    return caught.value


def send_to_stalled_server(fault: Fault, sink: Sink, provider: Provider, body: bytes = b"Hello.\r\n") -> ProviderError:
    """Send an email with a deadline that expires once the server has reached ``fault``, and return the error."""
    sink.behaviour.faults.append(fault)
    with freeze_clock_until(lambda: fault.struck):
        error = send_expecting_error(provider, 0.1, body)
    assert fault.struck
    return error
