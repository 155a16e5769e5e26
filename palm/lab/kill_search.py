"""Plans and runs the kills of `palm simulate --explore`.

Each kill is an ordinary `intercept` step at the end of the script. Until it fires, the run equals the scenario's own,
so counting that run's effects is enough to aim it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path
from typing import NamedTuple

from palm.lab.shrink.candidates import Target, failed_targets
from palm.lab.shrink.saving import write_found
from palm.lab.sweep import HARNESS_FAILED, SweepTask
from palm.lab.write_log import Location, Write, WriteLog, location_of
from palm.scenario import document, yaml_strict
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.services import has_text, instance_of
from palm.scenario.run.simulation import Result, RunFailed, run, try_run
from palm.scenario.scenario import Scenario, parse
from palm.sim.cluster import Cluster
from palm.sim.history import History
from palm.sim.kernel import NANOSECONDS
from palm.sim.places import following_places
from palm.sim.user_code.effects import Effect, Phase

RECOVERY_S = 300
"""How long a step keeps the run going after its kill, if the clock allows. Locks and leases of the dead process must
have time to expire, but a scenario with a limit of a day must not run that long for each kill.
"""
_NEVER = 10**9


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill:
    id: str
    location: Location
    nth: int
    at_s: int
    """The second in which the scenario's own run made the write."""
    for_s: int | None

    @property
    def step(self) -> str:
        """The line for a scenario's `script`."""
        server, effect = document.quote(self.location.server), document.quote(self.location.operation)
        duration = "" if self.for_s is None else f", for: {self.for_s}s"
        return (
            f"- {{id: {self.id}, at: 0s, do: intercept, server: {server}, effect: {effect}, phase: after, "
            f"nth: {self.nth}, fault: crash, by: 1s{duration}}}"
        )


class Plan(NamedTuple):
    baseline: Result
    """The result of the scenario as it is written."""
    kills: list[Kill]
    missed: list[tuple[Location, str]]
    """The writes that no step can select, with the reasons."""
    unreachable: list[str]
    """The kinds of write that the run had, and that `intercept` does not see."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KillOutcome:
    """The run with one kill. If a check raised or the simulator failed, `result` is None and `error` says why."""

    task: SweepTask
    kill: Kill
    has_happened: bool
    result: Result | None
    error: str
    broken: list[Target]
    trace_hash: str

    @property
    def exit_code(self) -> int:
        return HARNESS_FAILED if self.result is None else self.result.verdict.exit_code


def plan_kills(scenario: Scenario, seed: int) -> Plan:
    """Run a scenario as it is written, and return the kills to try. There are none if it breaks without them."""
    log = WriteLog()
    plan = Plan(run(scenario, seed, watcher=log), [], [], [])
    if plan.baseline.verdict is Verdict.BROKEN:
        return plan
    plan.unreachable.extend(sorted(log.unreachable))
    if any(server.run.command for server in scenario.world.servers.values()):
        plan.unreachable.append("any writes of servers in other languages")
    taken = {step.id for step in scenario.script}
    ids = (f"kill-{number}" for number in count(1) if f"kill-{number}" not in taken)
    until_ns = scenario.clock.faults_until_ns
    reachable = [write for write in log.writes if write.position and write.at_ns <= until_ns]
    for write in choose_writes(reachable):
        at_s = write.at_ns // NANOSECONDS
        for_s = at_s + RECOVERY_S if (at_s + RECOVERY_S) * NANOSECONDS < until_ns else None
        plan.kills.append(Kill(id=next(ids), location=write.location, nth=log.nth(write), at_s=at_s, for_s=for_s))
    planned = {kill.location for kill in plan.kills}
    missed = {write.location: _why_missed(write) for write in log.writes if write.location not in planned}
    plan.missed.extend(missed.items())
    return plan


def _why_missed(write: Write) -> str:
    if write.position:
        return "it ran only in the settle period, which has no faults"
    return "it ran only before the script began" if write.has_finished else "it never finished"


def choose_writes(writes: Sequence[Write]) -> list[Write]:
    """Return the writes after which to kill, in their order: one for each location, and at most as many more.

    A line's first write often says little, as in a loop that polls an empty queue. So the first one that changed
    something is preferred. The write just before that one is chosen too, unless the gap between these two locations
    already has a kill.
    """
    first: dict[Location, Write] = {}
    previous: dict[Write, Write] = {}
    latest: dict[object, Write] = {}
    for write in writes:
        if write.has_changes and not first.get(write.location, write).has_changes:
            del first[write.location]
        first.setdefault(write.location, write)
        if before := latest.get((write.message, write.thread)) or latest.get(write.message):
            previous[write] = before
        latest[write.message, write.thread] = latest[write.message] = write
    chosen = set(first.values())
    gaps = {(before.location, write.location) for write, before in previous.items() if before in chosen}
    for location, write in first.items():
        before = previous.get(write)
        if before is not None and before.location != location and (before.location, location) not in gaps:
            chosen.add(before)
    return [write for write in writes if write in chosen]


def try_kill(task: SweepTask, kill: Kill) -> KillOutcome:
    outcome = _run_with(task, kill)
    # The step also makes the run longer. If that alone breaks a check, as when reservations expire, keep it short.
    if outcome.broken and _run_with(task, replace(kill, nth=_NEVER)).broken:
        return _run_with(task, replace(kill, for_s=kill.at_s + 1))
    return outcome


def save_failure(outcome: KillOutcome, explanation: str) -> Path:
    """Save the scenario with the kill's step and the seed, and return the new file."""
    task, target = outcome.task, outcome.broken[0]
    text = _text_with(task.path, outcome.kill)
    return write_found(text, Path(task.path), task.seed, target, explanation, outcome.trace_hash, is_shrunk=False)


def _run_with(task: SweepTask, kill: Kill) -> KillOutcome:
    witness = _Witness(kill)
    result = try_run(parse(_text_with(task.path, kill), task.path), task.seed, watcher=witness)
    no_history = History(entries=(), end_ns=result.history.end_ns)
    return KillOutcome(
        task=task,
        kill=kill,
        has_happened=witness.location == kill.location,
        result=None if isinstance(result, RunFailed) else replace(result, history=no_history),
        error=str(result) if isinstance(result, RunFailed) else "",
        broken=failed_targets(result),
        trace_hash=result.trace_hash,
    )


def _text_with(path: str, kill: Kill) -> str:
    tree = document.read(yaml_strict.read_file(path), path)
    added = document.read(f"script:\n{kill.step}", path)["script"]
    return document.write(tree | {"script": [*tree.get("script", []), *added]})


class _Witness:
    """Finds out where a kill really happens, which is elsewhere if the user's code is not deterministic.

    It observes only while the step does, so that the run equals one without it.
    """

    def __init__(self, kill: Kill) -> None:
        self._kill = kill

    @contextmanager
    def watch(self, cluster: Cluster, folder: Path | None) -> Iterator[None]:
        self.location: Location | None = None
        self._cluster = cluster
        self._unfinished: dict[Effect, Location] = {}
        self._matches = 0
        with following_places():
            yield

    def on_script_begun(self) -> None:
        self._cluster.world.observers.append(self._observe)

    def _observe(self, effect: Effect, phase: Phase) -> None:
        instance, wanted = instance_of(effect, self._cluster), self._kill.location
        if instance is None or instance.server != wanted.server or not has_text(effect.description, wanted.operation):
            return
        if phase == "before":
            self._unfinished[effect] = location_of(effect, instance.server)
            return
        location = self._unfinished.pop(effect, None)
        self._matches += 1
        if self._matches == self._kill.nth:
            self._cluster.world.observers.remove(self._observe)
            self.location = None if effect.process.alive else location
