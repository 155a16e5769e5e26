"""Calibration turns a recording into times and costs that a scenario can load."""

from __future__ import annotations

from pathlib import Path
from typing import Iterator

import pytest

from palm.errors import BadRecord, ScenarioError
from palm.lab.calibrate import as_yaml, calibrate
from palm.scenario.run.simulation import run
from palm.scenario.scenario import Scenario, parse
from palm.scenario.targets import LOCAL
from palm.sim.draws import Distribution, DrawKey, Fixed, LogNormal, Uniform
from palm.wire.recording import CallEvent, FrameEvent, ProcessRecord, UsageSample

US, MS = 1_000, 1_000_000
COUNT = 600

SERVER = """
from palm import ButterflyServer

class Work(ButterflyServer):
    def work(self, message: bytes) -> bytes:
        return message
"""

SCENARIO = """
palm: scenario/1
name: taken
about: As it was calibrated.
calibration: fit.yaml
clock: {limit: 60s}
world:
  hosts: {here: , there: {cores: 8}}
  servers:
    work: {run: "work.py:Work", host: here, instances: 2, functions: [work]}
    own: {run: "work.py:Work", host: there, functions: [work], service: 3ms}
links:
  - {between: here <-> there, delay: 9ms}
load:
  - {id: main, client: here, route: [work.work], messages: {count: 50, sizes: 20B}}
  - {id: other, client: there, route: [own.work], messages: {count: 5, sizes: 20B}, cpu: {frame: 1us}}
"""


def recording(
    *, computed: Distribution = Fixed(2 * MS), pause: Distribution = Fixed(0), delay: Distribution = Fixed(90 * US)
) -> list[ProcessRecord]:
    """Build a recording of a client, a leader and a worker, with a PALM overhead of 20 us per frame and 80 us per call.

    Calls also wait for a CPU, which must not count as their own time.
    """
    key = DrawKey(7, "recording")
    leader = ProcessRecord(name="l", server="work", host="m", machine="m", cores=2)
    worker = ProcessRecord(name="w", server="work", host="m", machine="m", cores=2)
    client = ProcessRecord(name="c", server="", host="m", machine="m", cores=2)
    now = spent = 0
    for number in range(COUNT):
        waited = 500 * US * (number % 3)
        one, other = computed.sample(key.unit(3 * number)), pause.sample(key.unit(3 * number + 1))
        worker.handled.append(CallEvent(now, "work", one + other + waited, one, waited))
        leader.sent.append(FrameEvent(now, "l", "w", 100, number))
        worker.received.append(FrameEvent(now + delay.sample(key.unit(3 * number + 2)), "l", "w", 100, number))
        now += one + other + waited + 100 * US
        spent += one
        if number % 20 == 19:
            frames = 2 * (number + 1)
            worker.usage.append(UsageSample(now, spent + 20 * US * frames + 80 * US * (number + 1), frames, frames))
            leader.usage.append(UsageSample(now, 20 * US * 2 * frames, 2 * frames, 2 * frames))
            client.usage.append(UsageSample(now, 35 * US * frames, frames, frames))
    return [leader, worker, client]


def load_with_calibration(folder: Path, fragment: str, text: str = SCENARIO) -> Scenario:
    (folder / "work.py").write_text(SERVER)
    (folder / "fit.yaml").write_text(fragment)
    return parse(text, str(folder / "taken.yaml"))


def test_calibration_recovers_times_and_costs() -> None:
    """It separates CPU time, waiting, run-queue delay and PALM's own overhead."""
    calibration = calibrate(recording(pause=Uniform(1 * MS, 5 * MS), delay=LogNormal(90 * US, 400 * US)))
    work = calibration.servers["work"]
    assert work.handling is not None and work.handling.best.distribution == Fixed(2 * MS)
    assert isinstance(work.service.best.distribution, Uniform)
    assert work.service.best.distribution.low == pytest.approx(1 * MS, rel=0.02)
    # With one message per frame, only the sum of the two costs is known.
    assert work.cost.frame + work.cost.message == pytest.approx(20 * US, rel=0.01)
    assert work.cost.handover == pytest.approx(80 * US, rel=0.01)
    assert calibration.clients is not None
    assert calibration.clients.frame + calibration.clients.message == pytest.approx(35 * US, rel=0.01)
    assert calibration.local is not None and calibration.local.best.quantile(0.5) == pytest.approx(90 * US, rel=0.12)
    assert (calibration.links, calibration.cores) == (None, 2)


def test_cost_fit_is_reported_for_each_process() -> None:
    """The measured and fitted usage are given as fractions of a core."""
    for used, fitted in calibrate(recording()).servers["work"].cost.core_usage:
        assert 0 < used < 0.1 and fitted == pytest.approx(used, rel=0.01)


def test_long_recording_is_scanned_a_bounded_number_of_times() -> None:
    """The number of scans does not depend on how many usage samples there are."""
    scans = 0

    class Counted(list[CallEvent]):
        def __iter__(self) -> Iterator[CallEvent]:
            nonlocal scans
            scans += len(self)
            return super().__iter__()

    processes = recording()
    worker = processes[1]
    worker.handled = Counted(worker.handled)
    calibrate(processes)
    assert len(worker.usage) > 20 and scans <= 8 * len(worker.handled)


def test_coroutine_time_counts_as_service_time() -> None:
    """A coroutine's CPU time is not known."""
    processes = recording()
    for process in processes:
        process.handled = [one._replace(cpu_ns=-1, cpu_wait_ns=-1) for one in process.handled]
    work = calibrate(processes).servers["work"]
    assert work.handling is None and work.service.measured_quantile(0.01) == 2 * MS


def test_scenario_loads_the_fragment_as_defaults(tmp_path: Path) -> None:
    """The fragment supplies links, cores, service and cpu, unless the scenario sets them."""
    calibration = calibrate(recording(pause=Uniform(1 * MS, 5 * MS)))
    scenario = load_with_calibration(tmp_path, as_yaml(calibration))
    work, own = (scenario.world.servers[name] for name in ("work", "own"))
    cost = calibration.servers["work"].cost
    figures = [float(f"{one:.4g}") for one in (cost.handover, cost.frame, cost.message)]
    assert work.cpu.handling == Fixed(2 * MS)
    assert [work.cpu.handover, work.cpu.frame, work.cpu.message] == figures
    assert isinstance(work.service, Uniform) and own.service == Fixed(3 * MS)
    assert [host.cores for host in scenario.world.hosts.values()] == [2, 8]
    assert scenario.load[0].cpu.frame > 10 * US and scenario.load[1].cpu.frame == 1 * US
    assert [link.between for link in scenario.links] == [LOCAL, scenario.links[1].between]
    assert run(scenario, 1).ledger.delivered == 55


@pytest.mark.parametrize(
    "shape",
    [Fixed(2 * MS), Uniform(MS, 9 * MS), LogNormal(MS, 9 * MS)],
    ids=["fixed", "uniform", "lognormal"],
)
def test_written_distribution_matches_the_fit(tmp_path: Path, shape: Distribution) -> None:
    """They agree to the precision of a measurement, also for an empirical distribution."""
    for one in calibrate(recording(computed=shape)).servers["work"].handling.fits:  # type: ignore[union-attr]  # it is known
        calibration = calibrate(recording(computed=shape))
        handling = calibration.servers["work"].handling
        assert handling is not None
        fits = (one, *(fit for fit in handling.fits if fit.kind != one.kind))
        object.__setattr__(handling, "fits", fits)
        read = load_with_calibration(tmp_path, as_yaml(calibration)).world.servers["work"].cpu.handling
        for share in (0.02, 0.5, 0.9, 0.99):
            assert read.sample(share) == pytest.approx(one.distribution.sample(share), rel=2e-3, abs=1)


def test_insufficient_recording_is_rejected() -> None:
    """The error says whether servers or messages are missing."""
    processes = recording()
    with pytest.raises(BadRecord, match="only clients: record the servers too"):
        calibrate(processes[2:])
    del processes[1].handled[49:]
    with pytest.raises(BadRecord, match="49 messages of server 'work' were handled .* at least 50 are needed"):
        calibrate(processes)


@pytest.mark.parametrize(
    ("fragment", "message"),
    [
        (
            "palm: calibration/0\n",
            "fit.yaml:1: palm: expected calibration/1, found 'calibration/0' (written by another version",
        ),
        ("palm: scenario/1\n", "fit.yaml:1: palm: expected calibration/1"),
        ("palm: calibration/1\ncore: 2\n", "fit.yaml:2: core: calibration has no key 'core' (did you mean 'cores'?)"),
        (
            "palm: calibration/1\nservers:\n  work:\n    cpu: {handling: {lognormal: {p50: 2ms, p99: 1ms}}}\n",
            "expected p99 to be at least p50",
        ),
        (
            "palm: calibration/1\nservers: {burn: {service: 1ms}}\n",
            (
                "expected a calibration for a server in this scenario (work, own), "
                "found 'fit.yaml', which covers only burn"
            ),
        ),
    ],
)
def test_invalid_fragment_error_points_into_the_fragment(tmp_path: Path, fragment: str, message: str) -> None:
    """The error gives the file, line, key and expected value."""
    with pytest.raises(ScenarioError) as caught:
        load_with_calibration(tmp_path, fragment)
    assert message in str(caught.value)


def test_missing_calibration_error_points_into_the_scenario(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match="taken.yaml:5: calibration: expected a file"):
        load_with_calibration(tmp_path, "", SCENARIO.replace("calibration: fit.yaml", "calibration: fat.yaml"))
