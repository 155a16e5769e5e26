"""Runs a scenario on real processes and evaluates it, using the same script, jobs and checks as the simulator."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Callable, Sequence

from palm.core.ledger import Ledger
from palm.errors import HarnessError, ScenarioError
from palm.net.system.parent_death import has_parent_death_signal
from palm.scenario.checks.checkers import CheckResult, Verdict
from palm.scenario.checks.evaluate import (
    checks_orphans,
    evaluate_checks,
    last_check_deadline,
    recheck_orphans,
    worst_verdict,
)
from palm.scenario.checks.total_failure import describe_total_failure
from palm.scenario.checks.verdict import inconclusive
from palm.scenario.expectations import Expect
from palm.scenario.run.failed_tasks import judge_failed_tasks
from palm.scenario.run.simulation import GRACE_PERIOD_NS, SETTLE_NS, recovery_deadline
from palm.scenario.run.steps import Script
from palm.scenario.run.store_load import StoreLoad
from palm.scenario.scenario import Scenario
from palm.scenario.service_links import notes_on_services
from palm.sim.history import EntryKind, History, results_of
from palm.sim.kernel import NANOSECONDS
from palm.sim.leaks import FORGET_KILLED_CALLER_NS
from palm.testbed.capabilities import ignored_settings, unsupported_parts
from palm.testbed.config import RunSettings
from palm.testbed.environment import JOURNAL, throwaway_database
from palm.testbed.etcd import RealEtcd, local_etcd
from palm.testbed.executions import count_repeats
from palm.testbed.instances import InstanceSlot
from palm.testbed.isolated import IsolatedProcess, prepare_database
from palm.testbed.partial_steps import describe_partial_steps
from palm.testbed.scale import expand_chaos, scaled
from palm.testbed.services.fakes import check_with_fakes, serve_fakes
from palm.testbed.services.services import RealServices, check_installed
from palm.testbed.task_wait import wait_for_tasks
from palm.testbed.testbed import COMMAND, RealTestbed

POLL_INTERVAL_S = 0.05
CHECK_INTERVAL_S = 0.5
EARLY_CHECKS_TIMEOUT_S = 30.0
"""How long the checks may take while the servers still run, which they do only if `no-orphans` has to wait."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RealResult:
    """The result of running a scenario once on real processes.

    `unsupported` lists the script steps that real processes cannot perform; if there are any, the scenario was not run.
    `skipped` lists other ways in which the run differed from the scenario file. `refused` lists the server instances
    that did not start, with the reasons.
    """

    scenario: str
    seed: int
    verdict: Verdict
    checks: tuple[CheckResult, ...]
    unsupported: tuple[str, ...] = ()
    skipped: tuple[str, ...] = ()
    refused: tuple[str, ...] = ()
    ledger: Ledger
    history: History
    wall_s: float
    repeated: int = 0
    """The number of messages that ran more than once."""
    notes: tuple[str, ...] = ()
    """Facts that limit what the verdict proves. They do not affect it."""

    @property
    def total_failure(self) -> str:
        """A warning if every message failed. It does not affect the verdict."""
        return describe_total_failure(self.ledger, self.history)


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

    `command` starts the fork server (see `palm.testbed.process`). `make_etcd` creates the etcd cluster, given a data
    directory and the number of members. `record` is the path of a file in which to record timings for `palm calibrate`.

    Raises ScenarioError if the scenario is invalid, and HarnessError if the test infrastructure fails.
    """
    if not has_parent_death_signal():
        raise ScenarioError("scenarios on real processes need Linux: omit --world real, or use a container")
    scaled_scenario = scaled(expand_chaos(scenario, seed), scale)
    if unsupported := unsupported_parts(scaled_scenario):
        return RealResult(
            scenario=scenario.name,
            seed=seed,
            verdict=Verdict.INCONCLUSIVE,
            checks=(),
            unsupported=tuple(unsupported),
            ledger=Ledger(),
            history=History(entries=(), end_ns=0, seed=seed),
            wall_s=0.0,
        )
    check_installed(scenario)
    settings = RunSettings(file=os.path.abspath(file), scale=scale, seed=seed, parent=os.getpid())
    begin = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="palm-real-") as folder, throwaway_database(scenario) as database_url:
        make_testbed = partial(
            RealTestbed,
            scaled_scenario,
            settings,
            folder=Path(folder),
            command=command,
            make_etcd=make_etcd,
            record=record,
        )
        testbed, history, checks = asyncio.run(
            _run_with_services(scaled_scenario, settings, Path(folder), database_url, make_testbed)
        )
        if checks is None:
            checks = evaluate_checks(scaled_scenario, history)
        repeated = count_repeats(Path(folder))
    began_at = time.time() - testbed.clock.now / NANOSECONDS
    task_checks, notes = judge_failed_tasks(testbed.failed_tasks, scaled_scenario, history, began_at, {})
    if testbed.delayed_functions and worst_verdict(checks) is Verdict.BROKEN:
        notes.append(f"the checks ran after the delayed tasks of {', '.join(testbed.delayed_functions)}")
    checks += task_checks
    return RealResult(
        scenario=scenario.name,
        seed=seed,
        verdict=worst_verdict(checks),
        checks=tuple(checks),
        skipped=(*ignored_settings(scaled_scenario), *_unaffected_calls(testbed)),
        refused=tuple(testbed.refused),
        ledger=Ledger(*(sum(column) for column in zip(*history.counts.values(), strict=True))),
        history=history,
        repeated=repeated,
        notes=(*notes, *testbed.notes, *notes_on_services(scenario)),
        wall_s=time.perf_counter() - begin,
    )


async def _run_with_services(
    scenario: Scenario,
    settings: RunSettings,
    folder: Path,
    database_url: str,
    make_testbed: Callable[[RealServices], RealTestbed],
) -> tuple[RealTestbed, History, list[CheckResult] | None]:
    """Start the services, run the scenario, and evaluate its checks while the services still run.

    Checks that need no process of their own are left to the caller, because they may start an event loop.
    """
    async with AsyncExitStack() as stack:
        services = RealServices(scenario, folder, database_url, stack)
        await services.start()
        variables = services.variables()

        def new_process() -> IsolatedProcess:
            return stack.enter_context(closing(IsolatedProcess(settings, variables)))

        if database_url or variables.get(JOURNAL):
            setup = new_process()
            await setup.call(prepare_database, services.database_url)
            setup.exit()
        fakes = None
        if any(service.run for service in scenario.world.services.values()):
            fakes = new_process()
            await fakes.call(serve_fakes, services.ports)

        async def check_in_process(history: History) -> list[CheckResult]:
            if fakes is not None:
                return await fakes.call(check_with_fakes, history)
            with closing(IsolatedProcess(settings, variables)) as process:  # ends any locks of a failed check
                return await process.call(evaluate_checks, history)

        testbed, early_checks = make_testbed(services), None
        try:
            history = replace(await _run(scenario, testbed, variables.get(JOURNAL, "")), mail=services.mail)
            if await _must_wait_for_killed_callers(scenario, testbed, history):
                # The checks run first, because tasks and threads go on during the wait.
                early_checks = asyncio.create_task(check_in_process(history))
                await asyncio.wait([early_checks], timeout=EARLY_CHECKS_TIMEOUT_S)
                if early_checks.done() and early_checks.exception() is None:
                    history = replace(history, left_open=await _left_open_after_killed_callers_expire(testbed))
                    return testbed, history, recheck_orphans(early_checks.result(), history)
        finally:
            await testbed.close()

        if early_checks is not None:  # a check may have needed a lock that a server held
            try:
                checks = await early_checks
            except HarnessError:
                checks = await check_in_process(history)
            return testbed, history, _with_orphans_undecided(checks)
        if fakes is not None or variables or scenario.modules:
            return testbed, history, await check_in_process(history)
        return testbed, history, None


async def _run(scenario: Scenario, testbed: RealTestbed, journal_url: str) -> History:
    await testbed.open()
    script: Script[InstanceSlot] = Script(scenario.script, testbed, scenario.world.zones, testbed.clock.seed)
    await testbed.start_run()
    script.begin()
    await _run_phases(scenario, testbed, script)
    left_open = await testbed.left_open()
    if journal_url and await wait_for_tasks(testbed, journal_url, scenario.clock):
        # A task that has started during the wait, and is still running, would look like a leak.
        still_open = await testbed.left_open()
        left_open = still_open if left_open else []
    if not journal_url and (users := sorted(testbed.collector.journal_users)):
        testbed.notes.append(
            f"{', '.join(users)} could not enqueue any tasks, because world.env has no {JOURNAL}: "
            'set it, for example to "sqlite:///{folder}/journal.db"'
        )
    testbed.raise_if_failed()
    testbed.notes += describe_partial_steps(scenario, script, testbed.collector)
    return _history(scenario, testbed, script, left_open)


async def _must_wait_for_killed_callers(scenario: Scenario, testbed: RealTestbed, history: History) -> bool:
    has_kill = any(entry.kind is EntryKind.CRASHED for entry in history.entries)
    if not (history.left_open and has_kill and checks_orphans(scenario)):
        return False
    return await testbed.holds_only_jobs_of_killed_clients()


async def _left_open_after_killed_callers_expire(testbed: RealTestbed) -> list[str]:
    """Wait until the instances have had the time to forget the calls of a killed server, and return what is left."""
    until_ns = testbed.clock.now + FORGET_KILLED_CALLER_NS + SETTLE_NS
    while (left_open := await testbed.left_open()) and testbed.clock.now < until_ns:
        await asyncio.sleep(CHECK_INTERVAL_S)
    return left_open


def _with_orphans_undecided(checks: list[CheckResult]) -> list[CheckResult]:
    why = "could not wait for the servers to forget a killed caller, because a check hung or raised while they ran"
    undecided = inconclusive(why, check="no-orphans")
    return [undecided if check.check == undecided.check else check for check in checks]


async def _run_phases(scenario: Scenario, testbed: RealTestbed, script: Script[InstanceSlot]) -> None:
    clock, real_clock = scenario.clock, testbed.clock
    jobs = {part for job in scenario.load for part in job.client_job_names}
    jobs |= {store.client for store in StoreLoad.for_workloads(scenario.stores, real_clock)}

    def is_finished() -> bool:
        testbed.raise_if_failed()
        return script.is_done and not testbed.registry.is_busy and jobs <= testbed.collector.ended

    while not is_finished() and real_clock.now < clock.faults_until_ns:
        await asyncio.sleep(POLL_INTERVAL_S)
    script.heal()
    while not is_finished() and real_clock.now < clock.limit_ns:
        await asyncio.sleep(POLL_INTERVAL_S)
    await asyncio.sleep(max(0, min(GRACE_PERIOD_NS, clock.limit_ns - real_clock.now)) / NANOSECONDS)
    # Allow time for the scenario's `eventually` checks to pass, but stop waiting as soon as they do.
    active = script.intervals()
    recovered = min(clock.limit_ns, recovery_deadline(active), real_clock.now + SETTLE_NS)
    until = min(clock.limit_ns, max(last_check_deadline(scenario, active), recovered))
    if scenario.world.env.get(JOURNAL):  # tasks get as long as in the simulator
        await asyncio.sleep(max(0, until - real_clock.now) / NANOSECONDS)
    elif scenario.world.services:  # a thread may still be retrying a request
        await asyncio.sleep(max(0, recovered - real_clock.now) / NANOSECONDS)
    while real_clock.now < until and not await _has_settled(scenario, testbed, script):
        await asyncio.sleep(CHECK_INTERVAL_S)


async def _has_settled(scenario: Scenario, testbed: RealTestbed, script: Script[InstanceSlot]) -> bool:
    """Return whether the scenario's `eventually` checks pass and no process still holds state for a finished job."""
    testbed.raise_if_failed()
    if await testbed.left_open():
        return False
    eventual = replace(scenario, script=(), expect=Expect(eventually=scenario.expect.eventually))
    checks = evaluate_checks(eventual, _history(scenario, testbed, script, []))
    return all(check.verdict is Verdict.HOLDS for check in checks)


def _history(scenario: Scenario, testbed: RealTestbed, script: Script[InstanceSlot], left_open: list[str]) -> History:
    jobs = {part for job in scenario.load for part in job.client_job_names}
    return History(
        # Each process reports over its own channel, so sort the entries by time.
        entries=tuple(
            entry if entry.job in jobs else entry._replace(job="")
            for entry in sorted(
                map(testbed.monitor.with_earliest_time, testbed.recorder.entries), key=lambda entry: entry.at
            )
        ),
        end_ns=testbed.clock.now,
        seed=testbed.clock.seed,
        active=script.intervals(),
        touched=script.affected_counts(),
        counts=dict(testbed.collector.ledgers),  # a copy, because the wait for `no-orphans` gets later reports
        sizes=testbed.sizes,
        results={job: results_of(outcomes) for job, outcomes in testbed.collector.received.items()},
        received=dict(testbed.collector.received),
        operations=testbed.collector.operations,
        left_open=left_open,
    )


def _unaffected_calls(testbed: RealTestbed) -> list[str]:
    return [
        f"links and faults for calls made by functions of {name}: they apply only to the server's own traffic"
        for name in sorted(testbed.collector.calling_servers)
    ]
