"""Calibrating on a recording of real processes recovers the configured link delays, service times and CPU time."""

from __future__ import annotations

from pathlib import Path

import pytest

from palm.lab.calibrate import as_yaml, calibrate
from palm.scenario.checks.checkers import Verdict
from palm.scenario.scenario import load, parse
from palm.testbed.run import run_real
from palm.wire.recording import read
from tests.support.real_runs import COMMAND, cheap_processes

pytestmark = pytest.mark.conformance

MS = 1_000_000
COUNT = 150

SERVER = """
from palm import RegisteredServer

class Work(RegisteredServer):
    def work(self, message: bytes) -> bytes:
        return message
"""

SCENARIO = """# What this proves: nothing by itself.
palm: scenario/1
name: recorded
about: Known times.
runs: {worlds: [sim, real]}
clock: {limit: 60s}
world:
  hosts: {edge: {}, one: {}}
  servers:
    work: {run: "work.py:Work", host: one, functions: [work], service: 4ms, cpu: {handling: 3ms}}
links:
  - {between: edge <-> one, delay: 30ms}
load:
  - {id: main, client: edge, route: [work.work], messages: {count: COUNT, sizes: 20B}, window: 8}
"""


def test_calibration_recovers_the_configured_times(tmp_path: Path) -> None:
    """A 30 ms link delay, 4 ms of waiting and 3 ms of CPU time are each attributed correctly, even on a busy machine.
    The generated scenario fragment is valid.
    """
    (tmp_path / "work.py").write_text(SERVER)
    path, recording = tmp_path / "recorded.yaml", tmp_path / "run.jsonl"
    path.write_text(SCENARIO.replace("COUNT", str(COUNT)))
    with cheap_processes():
        result = run_real(load(path), str(path), 1, command=COMMAND, record=str(recording))
    assert result.verdict is Verdict.HOLDS
    with open(recording, "rb") as lines:
        found = calibrate(read({"run.jsonl": lines}))
    assert found.links is not None and found.local is None
    assert 30 * MS <= found.links.measured_quantile(0.5) < 50 * MS
    work = found.servers["work"]
    assert len(work.service.samples) == COUNT
    # Time spent computing or waiting for a CPU is subtracted, and some of it falls within the 4 ms of sleep.
    assert 3.5 * MS <= work.service.measured_quantile(0.5) < 8 * MS
    assert work.handling is not None
    assert work.handling.measured_quantile(0.5) == pytest.approx(3 * MS, rel=0.2)
    assert found.clients is not None and found.clients.frame + found.clients.message > 0
    (tmp_path / "fit.yaml").write_text(as_yaml(found))
    own = ", service: 4ms, cpu: {handling: 3ms}"
    assert own in SCENARIO
    again = path.read_text().replace(own, "").replace("clock:", "calibration: fit.yaml\nclock:")
    taken = parse(again, str(path)).world.servers["work"]
    assert taken.cpu.handling.sample(0.5) == pytest.approx(work.handling.best.quantile(0.5), rel=1e-3)
    assert taken.cpu.frame == pytest.approx(work.cost.frame, rel=1e-3)
