"""The ``ceiling`` benchmark delivers its emails, and notices lock contention."""

from collections.abc import Iterator
from functools import partial

import pytest

from benchmarks import ceiling

pytestmark = pytest.mark.release

SERIALIZE_CLAIMS = """
    CREATE TABLE counter AS SELECT 0 AS claims;
    CREATE FUNCTION count_claim() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN UPDATE counter SET claims = claims + 1; PERFORM pg_sleep(0.02); RETURN NULL; END $$;
    CREATE TRIGGER count_claim AFTER UPDATE ON email_messages
        FOR EACH ROW WHEN (NEW.status = 'SENDING') EXECUTE FUNCTION count_claim()"""


@pytest.fixture
def installation() -> Iterator[ceiling.Installation]:
    with ceiling.start_installation(relays=1, workers=2) as started:
        yield started


@pytest.mark.release
def test_workers_that_update_one_row_miss_the_lock_target(installation: ceiling.Installation) -> None:
    installation.connection.execute(SERIALIZE_CLAIMS)
    workload = ceiling.SINGLE._replace(mails=50)

    cost = installation.measure(partial(installation.deliver, workload), workload.mails)

    statuses = installation.connection.execute("SELECT status, count(*) FROM email_messages GROUP BY 1").fetchall()
    assert statuses == [("SENT", 50)]
    assert not ceiling.TARGETS["single_many_lock_percent"].met(ceiling.compute_wait_percent(cost.waits, "Lock"))


def test_periodic_jobs_are_measured_on_sent_emails() -> None:
    costs = ceiling.measure_periodic_jobs(ceiling.BATCHED._replace(mails=50))

    assert costs["search"].wal_bytes > 0
    assert costs["retention"].wal_bytes > 0
