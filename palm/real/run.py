"""Runs a scenario on real processes and evaluates it, using the same script, jobs and checks as the simulator."""

from __future__ import annotations

import asyncio
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Callable, Sequence

from palm.errors import ScenarioError
from palm.net.system.parent_death import kernel_can
from palm.observe.ledger import Ledger
from palm.real.capabilities import impossible, notes
from palm.real.etcd import RealEtcd, local_etcd
from palm.real.instances import InstanceSlot
from palm.real.scale import plain, scaled
from palm.real.testbed import COMMAND, RealTestbed
from palm.scenario.checks.checkers import CheckResult, Verdict
from palm.scenario.checks.judge import judge, judged_until, overall
from palm.scenario.expectations import Expect
from palm.scenario.run.simulation import NS, SETTLE_NS, TAIL, calm_at
from palm.scenario.run.steps import Script
from palm.scenario.run.store_load import StoreLoad
from palm.scenario.scenario import Scenario
from palm.sim.history import History, results_of

POLL_INTERVAL_S = 0.02
CHECK_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class RealResult:
    """The result of running a scenario once on real processes.

    `impossible` lists the script steps that real processes cannot perform; if there are any, the scenario was not run.
    `skipped` lists other ways in which the run differed from the scenario file. `refused` lists the server instances
    that did not start, with the reasons.
    """

    scenario: str
    seed: int
    verdict: Verdict
    checks: tuple[CheckResult, ...]
    impossible: tuple[str, ...] = ()
    skipped: tuple[str, ...]
    refused: tuple[str, ...]
    ledger: Ledger
    history: History
    wall_s: float


def run_real(
    scenario: Scenario,
    file: str,
    seed: int,
    *,
    scale: float = 1.0,
    command: Sequence[str] = COMMAND,
    make_etcd: Callable[[Path, int], RealEtcd] = local_etcd,
    record: str = "",
) -> RealResult:
    """Run `scenario`, which was loaded from `file`, on real processes.

    `command` starts the fork server (see `palm.real.process`). `make_etcd` creates the etcd cluster, given a data
    directory and the number of members. `record` is the path of a file in which to record timings for `palm calibrate`.

    Raises ScenarioError if the scenario is invalid, and HarnessError if the test infrastructure fails.
    """
    if not kernel_can():
        raise ScenarioError("scenarios on real processes need Linux: omit --world real, or use a container")
    small = scaled(plain(scenario, seed), scale)
    if cannot := impossible(small):
        return _unsupported_result(small, seed, cannot)
    with tempfile.TemporaryDirectory(prefix="palm-real-") as folder:
        return asyncio.run(_run(small, file, seed, scale, Path(folder), command, make_etcd, record))


def _unsupported_result(scenario: Scenario, seed: int, cannot: list[str]) -> RealResult:
    return RealResult(
        scenario=scenario.name,
        seed=seed,
        verdict=Verdict.INCONCLUSIVE,
        checks=(),
        impossible=tuple(cannot),
        skipped=(),
        refused=(),
        ledger=Ledger(),
        history=History(entries=(), end_ns=0, seed=seed),
        wall_s=0.0,
    )


async def _run(
    scenario: Scenario,
    file: str,
    seed: int,
    scale: float,
    folder: Path,
    command: Sequence[str],
    make_etcd: Callable[[Path, int], RealEtcd],
    record: str,
) -> RealResult:
    begin = time.perf_counter()
    testbed = RealTestbed(scenario, file, seed, scale, folder, command, make_etcd, record)
    try:
        await testbed.open()
        zones = {name: host.zone or "" for name, host in scenario.world.hosts.items()}
        script: Script[InstanceSlot] = Script(scenario.script, testbed, zones, seed)
        await testbed.go()
        script.begin()
        await _run_phases(scenario, testbed, script)
        left_open = await testbed.left_open()
        testbed.check()
        history = _history(scenario, testbed, script, left_open)
    finally:
        await testbed.close()
    checks = tuple(judge(scenario, history))
    return RealResult(
        scenario=scenario.name,
        seed=seed,
        verdict=overall(checks),
        checks=checks,
        skipped=(*notes(scenario), *_unaffected_calls(testbed)),
        refused=tuple(testbed.refused),
        ledger=Ledger(*(sum(column) for column in zip(*testbed.collector.ledgers.values(), strict=True))),
        history=history,
        wall_s=time.perf_counter() - begin,
    )


async def _run_phases(scenario: Scenario, testbed: RealTestbed, script: Script[InstanceSlot]) -> None:
    clock, now = scenario.clock, testbed.clock
    jobs = {part for job in scenario.load for part in job.parts}
    jobs |= {store.client for store in StoreLoad.of(scenario.stores, now)}

    def is_over() -> bool:
        testbed.check()
        return script.is_done and jobs <= testbed.collector.ended

    while not is_over() and now.now < clock.faults_until_ns:
        await asyncio.sleep(POLL_INTERVAL_S)
    script.heal()
    while not is_over() and now.now < clock.limit_ns:
        await asyncio.sleep(POLL_INTERVAL_S)
    await asyncio.sleep(max(0, min(TAIL, clock.limit_ns - now.now)) / NS)
    # Allow time for the scenario's `eventually` checks to pass, but stop waiting as soon as they do.
    active = script.intervals()
    until = min(clock.limit_ns, max(judged_until(scenario, active), min(calm_at(active), now.now + SETTLE_NS)))
    while now.now < until and not await _has_settled(scenario, testbed, script):
        await asyncio.sleep(CHECK_INTERVAL_S)


async def _has_settled(scenario: Scenario, testbed: RealTestbed, script: Script[InstanceSlot]) -> bool:
    """Return whether the scenario's `eventually` checks pass and no process still holds state for a finished job."""
    testbed.check()
    if await testbed.left_open():
        return False
    hoped = replace(scenario, script=(), expect=Expect(eventually=scenario.expect.eventually))
    checks = judge(hoped, _history(scenario, testbed, script, []))
    return all(check.verdict is Verdict.HOLDS for check in checks)


def _history(scenario: Scenario, testbed: RealTestbed, script: Script[InstanceSlot], left_open: list[str]) -> History:
    jobs = {part for job in scenario.load for part in job.parts}
    return History(
        # Each process reports over its own channel, so sort the entries by time.
        entries=tuple(
            entry if entry.job in jobs else entry._replace(job="")
            for entry in sorted(map(testbed.registered.in_time, testbed.recorder.entries), key=lambda entry: entry.at)
        ),
        end_ns=testbed.clock.now,
        seed=testbed.clock.seed,
        active=script.intervals(),
        touched=script.touched(),
        counts=testbed.collector.ledgers,
        sizes=testbed.sizes,
        results={job: results_of(came) for job, came in testbed.collector.received.items()},
        received=testbed.collector.received,
        operations=testbed.collector.operations,
        left_open=left_open,
    )


def _unaffected_calls(testbed: RealTestbed) -> list[str]:
    return [
        f"links and faults for calls made by functions of {name}: they apply only to the server's own traffic"
        for name in sorted(testbed.collector.nested)
    ]
