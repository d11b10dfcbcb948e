"""Accounts that run the same program, with the same ids, each get the result that they would get alone."""

import pytest

from outbox_mail import Account
from tests.support.account_programs import Platform, find_differences

pytestmark = pytest.mark.filterwarnings("ignore:idempotency_key")


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(2, 13))])
def test_each_account_gets_the_result_that_it_would_get_alone(database_url, tmp_path, seed):
    with Platform(database_url, tmp_path, make_account=str if seed % 2 else Account) as platform:
        differences = find_differences(platform, seed)

    assert not differences, "\n".join(differences)
