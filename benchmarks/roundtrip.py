"""Check that random emails survive the composer, the SMTP client, a server and the standard parser.

Usage: ``python -m benchmarks.roundtrip --messages 10000 --seed 1``
"""

import argparse
import sys
import time
from collections.abc import Iterator
from itertools import islice

from outbox_mail.mail.compose import compose
from outbox_mail.mail.providers.base import Deadline
from outbox_mail.mail.providers.registry import provider_from_url
from outbox_mail.testing.sink import Sink
from tests.support.random_mails import differences, random_mails

_BATCH = 100
_SHOWN = 5


def find_altered_emails(seed: int, messages: int) -> Iterator[tuple[int, list[str]]]:
    """Send the emails, and yield the index and differences of each one that arrives altered."""
    mails = random_mails(seed, messages)
    first = 0
    while batch := list(islice(mails, _BATCH)):
        # Use a new sink per batch, because it keeps every message in memory.
        with Sink() as sink:
            provider = provider_from_url(sink.url)
            for mail in batch:
                composed = compose(
                    mail.row, mail.content, mail.files, default_sender="s@x.test", message_id_domain="mail.x.test"
                )
                provider.send(composed, Deadline.after(30))
            provider.close()
            for number, (mail, arrived) in enumerate(zip(batch, sink.accepted, strict=True), start=first):
                found = differences(mail, arrived.data)
                if sink.violations:
                    found += [f"SMTP: {violation}" for violation in sink.violations]
                if found:
                    yield number, found
        first += len(batch)


def main(arguments: list[str] | None = None) -> int:
    """Run the check. Return 0 if every email arrived intact."""
    parser = argparse.ArgumentParser(description="Check that random emails arrive intact over SMTP.")
    parser.add_argument("--messages", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args(arguments)
    started_at = time.monotonic()
    count = 0
    for number, found in find_altered_emails(options.seed, options.messages):
        count += 1
        if count <= _SHOWN:
            print(f"mail {number}: {'; '.join(found)}")
    took = time.monotonic() - started_at
    print(f"seed {options.seed}: {options.messages - count} of {options.messages} arrived unharmed in {took:.0f} s")
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main())
