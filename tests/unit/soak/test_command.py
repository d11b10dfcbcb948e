"""The soak test's options, fault schedule, output and exit code."""

import json
import random
from itertools import islice

import pytest

from tests.support.soak import __main__
from tests.support.soak.email_checks import EmailSummary
from tests.support.soak.faults.catalog import EARLY_FAULTS, FAULTS, schedule_faults
from tests.support.soak.report import Report


@pytest.mark.parametrize(("violations", "code"), [([], 0), (["lost: 1"], 1)])
def test_violations_set_the_exit_code_and_appear_in_the_json(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], violations: list[str], code: int
) -> None:
    report = Report(7, 60.0, [], EmailSummary(lost=len(violations), committed=5), violations)
    monkeypatch.setattr(__main__, "_run", lambda *_: report)

    assert __main__.main(["--seconds", "60", "--seed", "7", "--json"]) == code

    printed = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert printed["ok"] == (not violations)
    assert printed["seed"] == 7
    assert printed["lost"] == len(violations)
    assert printed["committed"] == 5
    assert printed["breaches"] == violations


@pytest.mark.parametrize("arguments", [["--fault", "meteor"], ["--fault", "failover", "--single-provider"]])
def test_selecting_no_fault_is_a_usage_error(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as raised:
        __main__.main(arguments)

    assert raised.value.code == 2


@pytest.mark.parametrize("seed", range(5))
def test_round_has_every_fault_and_does_not_leave_early_faults_until_last(seed: int) -> None:
    singles = (group[0] for group in schedule_faults(random.Random(seed), FAULTS) if len(group) == 1)
    first_round = list(islice(singles, len(FAULTS)))

    assert set(first_round) == set(FAULTS)
    assert set(EARLY_FAULTS) <= set(first_round[: len(FAULTS) * 2 // 3])


def test_fault_that_shuts_a_worker_down_is_not_paired_with_a_worker_fault() -> None:
    groups = [[fault.name for fault in group] for group in islice(schedule_faults(random.Random(1), FAULTS), 50_000)]

    components = {name.split()[0] for names in groups if "SMTP fails on QUIT" in names for name in names}

    assert "Redis" in components
    assert "worker" not in components
