"""The outcomes of particular failures, on the real system."""

import pytest

from tests.simulation.capacity_cases import CAPACITY_CASES
from tests.simulation.cases import CASES

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", CASES)
def test_case(simulator, name):
    CASES[name](simulator)


@pytest.mark.parametrize("name", CAPACITY_CASES)
def test_capacity_case(simulator, name, request):
    if name == "isolating_the_event_of_a_hung_call_delays_no_other_destination":
        reason = "crash isolation stops the whole worker until its other hung calls have outlived their leases"
        request.applymarker(pytest.mark.xfail(reason=reason, raises=AssertionError))

    CAPACITY_CASES[name](simulator)
