"""The outcomes of particular failures, on the real system."""

import pytest

from tests.simulation.cases import CASES


@pytest.mark.parametrize("name", CASES)
def test_case(simulator, name):
    CASES[name](simulator)
