"""Simulated CPU time: a host's processes share its cores, PALM's own steps have priority, and no work is lost."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.errors import BadRequest, ScenarioError
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import load, parse
from palm.sim.kernel import Kernel
from palm.sim.processor import FREE, Cpu, Processor

MS = 1_000_000


class CpuHarness:
    """A machine, and the completion time of each piece of work on it."""

    def __init__(self, cores: int | None) -> None:
        self.kernel = Kernel(1)
        self.machine = Cpu(self.kernel, cores)
        self.done: dict[str, int] = {}

    def lane(self) -> Processor:
        return Processor(self.machine, FREE)

    def compute(self, lane: Processor, name: str, duration: int, *, is_internal: bool = False) -> None:
        lane.compute(duration, lambda: self.done.update({name: self.kernel.now}), is_internal=is_internal)

    def run(self, until: int = 10**12) -> dict[str, int]:
        self.kernel.run(until)
        return self.done


def test_processes_share_one_core_equally() -> None:
    """Each takes twice as long, and the second runs at full speed once the first has finished."""
    harness = CpuHarness(cores=1)
    harness.compute(harness.lane(), "short", 10 * MS)
    harness.compute(harness.lane(), "long", 30 * MS)
    assert harness.run() == {"short": 20 * MS, "long": 40 * MS}


def test_processes_do_not_wait_if_there_are_enough_cores() -> None:
    """`None` means unlimited cores."""
    for cores in (2, None):
        harness = CpuHarness(cores)
        harness.compute(harness.lane(), "a", 10 * MS)
        harness.compute(harness.lane(), "b", 15 * MS)
        assert harness.run() == {"a": 10 * MS, "b": 15 * MS}


def test_three_processes_on_two_cores_get_two_thirds_each() -> None:
    harness = CpuHarness(cores=2)
    for name in "abc":
        harness.compute(harness.lane(), name, 10 * MS)
    assert harness.run() == dict.fromkeys("abc", 15 * MS)


def test_palm_step_preempts_user_code() -> None:
    """The user code continues afterwards."""
    harness = CpuHarness(cores=1)
    lane = harness.lane()
    harness.compute(lane, "handling", 10 * MS)
    harness.kernel.call_at(4 * MS, lambda: harness.compute(lane, "step", MS, is_internal=True))
    assert harness.run() == {"step": 5 * MS, "handling": 11 * MS}


def test_frozen_process_uses_no_cpu() -> None:
    """Others get its share, and its remaining work is unchanged when it resumes."""
    harness = CpuHarness(cores=1)
    frozen, other = harness.lane(), harness.lane()
    harness.compute(frozen, "frozen", 10 * MS)
    harness.compute(other, "other", 20 * MS)
    harness.kernel.call_at(4 * MS, frozen.stop)
    harness.kernel.call_at(100 * MS, frozen.resume)
    assert harness.run() == {"other": 22 * MS, "frozen": 108 * MS}


def test_work_of_a_crashed_process_never_finishes() -> None:
    harness = CpuHarness(cores=1)
    dead, other = harness.lane(), harness.lane()
    harness.compute(dead, "dead", 10 * MS)
    harness.compute(other, "other", 10 * MS)
    harness.kernel.call_at(4 * MS, dead.crash)
    assert harness.run() == {"other": 12 * MS}


@given(
    st.lists(st.lists(st.integers(1, 10**9), min_size=1, max_size=4), min_size=1, max_size=5),
    st.integers(1, 4),
)
@settings(max_examples=100, deadline=None)
def test_cores_are_never_idle_while_there_is_work(lanes: list[list[int]], cores: int) -> None:
    """Work that starts together takes at least its total divided by the cores, and at least its longest lane. On one
    core it takes exactly the total, within a nanosecond per change.
    """
    harness = CpuHarness(cores)
    for index, works in enumerate(lanes):
        lane = harness.lane()
        for number, duration in enumerate(works):
            harness.compute(lane, f"{index}.{number}", duration)
    end = max(harness.run(10**15).values())
    total, longest = sum(map(sum, lanes)), max(map(sum, lanes))
    changes = 2 * sum(map(len, lanes))
    assert end >= max(total / cores, longest) - changes
    assert end <= total + changes
    if cores == 1:
        assert abs(end - total) <= changes
    if cores >= len(lanes):
        assert abs(end - longest) <= changes


def test_machine_without_cores_is_rejected() -> None:
    with pytest.raises(BadRequest, match="at least 1 core, not 0"):
        Cpu(Kernel(1), 0)


# -- in a scenario ----------------------------------------------------------------------------------------------------

SERVER = """
from palm import ButterflyServer

class Work(ButterflyServer):
    def work(self, message: bytes) -> bytes:
        return message
"""

SCENARIO = """# What this proves: nothing by itself.
palm: scenario/1
name: cores
about: As much is done as the cores allow.
clock: {limit: 100s}
world:
  hosts: {here: {cores: CORES}}
  servers:
    work: {run: "work.py:Work", host: here, instances: INSTANCES, functions: [work], cpu: {handling: 2ms, frame: FRAME}}
links:
  - {between: local, delay: 60us}
load:
  - {id: main, client: here, route: [work.work], messages: {count: 200, sizes: 20B}, window: 64, cpu: {frame: FRAME}}
"""


def written(folder: Path, *, cores: int, instances: int, frame: str = "0s") -> Path:
    (folder / "work.py").write_text(SERVER)
    text = SCENARIO.replace("CORES", str(cores)).replace("INSTANCES", str(instances)).replace("FRAME", frame)
    path = folder / "cores.yaml"
    path.write_text(text)
    return path


def rate(result: Result) -> float:
    moments = [entry.at for entry in result.history.entries if entry.kind.value in ("sent", "delivered")]
    return 200 / ((moments[-1] - moments[0]) / 1e9)


def rate_with(folder: Path, **world: int | str) -> float:
    return rate(run(load(written(folder, **world)), 1))  # type: ignore[arg-type]  # names and types of `written`


def test_worker_throughput_is_limited_by_cores(tmp_path: Path) -> None:
    """With 2 ms calls, one worker does 500/s. Three do 1,000/s on two cores, and 1,500/s on four."""
    assert rate_with(tmp_path, cores=2, instances=2) == pytest.approx(500, rel=0.03)
    assert rate_with(tmp_path, cores=2, instances=4) == pytest.approx(1000, rel=0.05)
    assert rate_with(tmp_path, cores=4, instances=4) == pytest.approx(1500, rel=0.07)


def test_palm_overhead_competes_for_the_same_cores(tmp_path: Path) -> None:
    """If workers could use all cores, the client's and leader's CPU time slows them down."""
    free = rate_with(tmp_path, cores=2, instances=3)
    costly = rate_with(tmp_path, cores=2, instances=3, frame="500us")
    assert costly < 0.9 * free


def test_cpu_costs_are_deterministic(tmp_path: Path) -> None:
    scenario = load(written(tmp_path, cores=2, instances=4, frame="40us"))
    assert run(scenario, 3).trace_hash == run(scenario, 3).trace_hash


@pytest.mark.parametrize(
    ("right", "wrong", "error_text"),
    [
        ("cores: 1", "cores: 0", "cores.yaml:7: world.hosts.here.cores: expected a whole number from 1 to 4096"),
        ("cores: 1", "core: 1", "host has no key 'core' (did you mean 'cores'?)"),
        ("{handling: 2ms, frame: 0s}", "2ms", "cores.yaml:9: world.servers.work.cpu: expected"),
        ("handling: 2ms", "handlings: 2ms", "cpu has no key 'handlings' (did you mean 'handling'?)"),
        ("cpu: {frame: 0s}}", "cpu: {handling: 1ms}}", "load[0].cpu.handling: cpu has no key 'handling'"),
    ],
)
def test_invalid_costs_are_rejected(tmp_path: Path, right: str, wrong: str, error_text: str) -> None:
    """The error names the file, key and expected value."""
    text = written(tmp_path, cores=1, instances=2).read_text()
    assert right in text
    with pytest.raises(ScenarioError) as refused:
        parse(text.replace(right, wrong), str(tmp_path / "cores.yaml"))
    assert error_text in str(refused.value)


def test_local_link_accepts_only_a_delay(tmp_path: Path) -> None:
    """A host loses no frames to itself."""
    text = written(tmp_path, cores=1, instances=2).read_text().replace("delay: 60us", "loss: 1%")
    with pytest.raises(ScenarioError, match="a local link accepts only a delay"):
        parse(text, str(tmp_path / "cores.yaml"))


def test_jobs_of_one_client_must_have_the_same_costs(tmp_path: Path) -> None:
    """Jobs on one host share a client."""
    text = written(tmp_path, cores=1, instances=2).read_text()
    second = "  - {id: more, client: here, route: [work.work], messages: {count: 1, sizes: 20B}, cpu: {frame: 9us}}\n"
    with pytest.raises(ScenarioError, match=r"load\[1\].cpu: expected the same cpu for all jobs of the client at here"):
        parse(text + second, str(tmp_path / "cores.yaml"))
