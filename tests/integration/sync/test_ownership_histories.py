"""No random history duplicates a record, damages one or loses a change, in whichever order its events are attempted."""

from itertools import product
from random import Random

import pytest

from tests.support.erp_matching import MatchingErp, build_kinds
from tests.support.erp_ownership_history import OwnershipHistory
from tests.support.erp_shop import BulkErp
from tests.support.local_erp_shop import LocalShop, shop
from tests.support.tiers import defer_further_cases

__all__ = ["shop"]

VARIANTS = list(product([False, True], [True, False], [10, 1]))
"""Whether the ERP drops references, whether the ``Api`` has ``match()``, and the batch size."""


@pytest.mark.parametrize("seed", defer_further_cases(range(40), keep=1))
def test_sync_writes_only_the_applications_changes_to_its_own_records(shop: LocalShop, seed: int) -> None:
    shop.erp.drops_references, matches, batch_size = VARIANTS[seed % len(VARIANTS)]
    shop.deploy(*build_kinds(batch_size), api=MatchingErp if matches else BulkErp)
    random = Random(seed)

    def attempt_some() -> None:
        shop.let_time_pass()
        salt = random.random()
        shop.attempt_each(lambda _, id_: Random(id_ + salt).random(), limit=random.choice([1, 3, None, None]))

    history = OwnershipHistory(shop, seed, attempt_some, matches=matches)

    for _ in range(5):
        history.play_round(steps=12)

    assert history.counts["write"]
