"""The destination conformance suite, without the cases that do not apply to a destination."""

import pytest

from outbox_mail.errors import ErrorClass
from outbox_mail.testing.destinations import DestinationCase, DestinationConformance


class BuiltInDestinationConformance(DestinationConformance):
    """A subclass lists the errors that its receiver can simulate, and sets any test that does not apply to None."""

    error_classes = tuple(ErrorClass)

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        if "error_class" in metafunc.fixturenames:
            metafunc.parametrize("error_class", self.error_classes, ids=lambda error_class: error_class.value)

    def test_a_refusal_has_the_class_of_its_reason(self, error_class: ErrorClass, case: DestinationCase) -> None:
        """Override the test to drop its inherited parameters."""
        super().test_a_refusal_has_the_class_of_its_reason(error_class, case)

    def test_no_applicable_case_is_omitted(self, case: DestinationCase) -> None:
        deduplicates = bool(case.destination.capabilities.idempotency_seconds)
        assert set(self.error_classes) == set(case.refusing)
        assert callable(self.test_events_go_on_after_the_other_side_was_restarted) == callable(case.restart)
        assert callable(self.test_a_repeat_within_its_promise_has_no_second_effect) == deduplicates
