"""A scenario on real processes whose registry is three containers that Docker kills and pauses."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.scenario.checks.checkers import Verdict
from palm.scenario.scenario import parse
from palm.testbed.containers import IMAGE_VARIABLE, etcd_in_containers
from palm.testbed.run import run_real
from tests.support.containers import etcd_image
from tests.support.real_runs import COMMAND, cheap_processes

pytestmark = pytest.mark.containers

SCENARIO = Path(__file__).with_name("registry_in_containers.yaml")


@pytest.mark.long
def test_scenario_passes_while_etcd_containers_are_killed_and_paused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The faults are a dead leader and a lost quorum. Every fault has an effect, and no container is left."""
    monkeypatch.setenv(IMAGE_VARIABLE, etcd_image())
    scenario = parse(SCENARIO.read_text(), str(SCENARIO))
    with cheap_processes():
        result = run_real(
            scenario, str(SCENARIO), 7, command=COMMAND, make_etcd=lambda folder, count: etcd_in_containers(count)
        )
    assert [check for check in result.checks if check.verdict is not Verdict.HOLDS] == []
    assert result.ledger.delivered == 300 and result.ledger.adds_up
