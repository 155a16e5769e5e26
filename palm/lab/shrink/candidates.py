"""Runs smaller variants (candidates) of a failing scenario, optionally in parallel, and reports which of them still
fail the same check.

A candidate is accepted only if it fails for the same reason as the original scenario:

- The same check fails.
- Every fault that had an effect in the original scenario still has an effect.
- The check passes in the control run, which is the same candidate without faults.
- Every server that had a surviving instance in the original scenario still has one.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from multiprocessing import get_context
from types import TracebackType
from typing import Callable, Iterable, Iterator, Mapping, NamedTuple, Self

from palm.errors import HarnessError, ScenarioError
from palm.lab.pool_worker import exit_with_parent
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import Result, RunFailed, try_run
from palm.scenario.scenario import parse
from palm.sim.history import EntryKind, History

SERVER_EVENTS = ("handling", "answered", "elected", "lease-expired", "registered")
JOB_EVENTS = ("delivered", "sent")


HARNESS = "harness"
"""The placeholder used as the name of the failed check when a run fails because the simulator itself raised an error.
For such a failure, `Target.subject` holds the kind of error.
"""


class Target(NamedTuple):
    """The check that a smaller scenario must still fail. The check is identified by its name and by the job, server or
    function that it examines.
    """

    check: str
    subject: str

    def __str__(self) -> str:
        if self.check == HARNESS:
            return f"the simulator ({self.subject})"
        return f"{self.check} of {self.subject}" if self.subject else self.check


class TriggerEvent(NamedTuple):
    """An event that could serve as the trigger for a step of the fault script. For each kind of event, only the last
    occurrence before the step ran is considered. The event is identified by its kind, its server or job, and its
    occurrence number (`nth`).
    """

    event: str
    server: str
    job: str
    nth: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A smaller scenario to try while minimizing a failure. If the failure depends on faults, `control` is the same
    scenario without any faults.
    """

    text: str
    control: str | None = None
    ineffective_steps: frozenset[str] | None = None
    """The IDs of the faults that are allowed to have no effect when this scenario runs. None means that any fault is
    allowed to have no effect.
    """
    dead_servers: frozenset[str] | None = None
    """The servers that are allowed to have no running instance left when this scenario ends. None means that any server
    is allowed to lose all of its instances.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialResult:
    """The outcome of running a candidate scenario."""

    fails: bool
    explanation: str = ""
    """The failed check's explanation, or the reason why the candidate scenario was rejected."""
    trace_hash: str = ""
    ineffective_steps: frozenset[str] = frozenset()
    """The script steps that never ran or had no effect."""
    dead_servers: frozenset[str] = frozenset()
    """Servers that had no instance left at the end."""
    started: Mapping[str, int] = field(default_factory=dict)
    """The time at which each step of the fault script started."""
    preceding_events: Mapping[str, tuple[TriggerEvent, ...]] = field(default_factory=dict)
    """For each step of the fault script, the events that preceded it, latest first."""


def failed_targets(outcome: Result | RunFailed) -> list[Target]:
    """Return the failures of a run that a minimized scenario could reproduce.

    The failures are the checks that failed, in the order in which they were evaluated. If the simulator itself raised
    an error, that error is the only failure.
    """
    if isinstance(outcome, RunFailed):
        return [Target(HARNESS, outcome.kind)]
    return [Target(result.check, result.subject) for result in outcome.checks if result.verdict is Verdict.BROKEN]


def run_candidate(candidate: Candidate, file: str, seed: int, target: Target) -> TrialResult:
    """Run a candidate scenario and return its outcome. A candidate that cannot run, or that fails with a different
    error, does not count as reproducing the failure.
    """
    result = _run_text(candidate.text, file, seed, target)
    if (
        result.fails
        and candidate.ineffective_steps is not None
        and not result.ineffective_steps <= candidate.ineffective_steps
    ):
        return replace(
            result,
            fails=False,
            explanation=f"no effect: {', '.join(sorted(result.ineffective_steps - candidate.ineffective_steps))}",
        )
    if result.fails and candidate.dead_servers is not None and not result.dead_servers <= candidate.dead_servers:
        # Reject a scenario in which a fault kills every instance of a server, because almost any check fails then.
        return replace(
            result,
            fails=False,
            explanation=f"no live instance of {', '.join(sorted(result.dead_servers - candidate.dead_servers))}",
        )
    if result.fails and candidate.control is not None and _run_text(candidate.control, file, seed, target).fails:
        return TrialResult(fails=False, explanation="it also fails without faults")
    return result


_parse_cached = lru_cache(maxsize=1)(parse)  # a candidate is validated and then run


@lru_cache(maxsize=256)
def _run_text(text: str, file: str, seed: int, target: Target) -> TrialResult:
    """Run a scenario. The outcome is cached, because many candidates have the same control run."""
    try:
        scenario = _parse_cached(text, file)
        outcome = try_run(scenario, seed)
    except ScenarioError as error:
        return TrialResult(fails=False, explanation=str(error))
    if isinstance(outcome, Result):
        explanation = next((result.why for result in outcome.checks if (result.check, result.subject) == target), "")
    elif target not in failed_targets(outcome):
        return TrialResult(fails=False, explanation=str(outcome))
    else:
        explanation = str(outcome)
    history = outcome.history
    return TrialResult(
        fails=target in failed_targets(outcome),
        explanation=explanation,
        trace_hash=outcome.trace_hash,
        ineffective_steps=frozenset(step.id for step in scenario.script if not history.touched.get(step.id)),
        dead_servers=_servers_without_instances(history),
        started={step: spans[0].start for step, spans in history.active.items()},
        preceding_events={
            step: tuple(_preceding_events(history, spans[0].start)) for step, spans in history.active.items()
        },
    )


def _servers_without_instances(history: History) -> frozenset[str]:
    last = {(entry.server, entry.instance): entry.kind for entry in history.entries if entry.kind in _IS_UP_AFTER}
    running = {server for (server, _), kind in last.items() if _IS_UP_AFTER[kind]}
    return frozenset(server for server, _ in last) - running


_IS_UP_AFTER = {
    EntryKind.STARTED: True,
    EntryKind.RESUMED: True,
    EntryKind.CRASHED: False,
    EntryKind.SUSPENDED: False,
    EntryKind.STOPPED: False,
}


def _preceding_events(history: History, time_ns: int) -> Iterator[TriggerEvent]:
    counts: Counter[tuple[str, str, str]] = Counter()
    last: dict[tuple[str, str, str], int] = {}
    for entry in history.entries:
        if entry.at > time_ns:
            break
        name = entry.kind.value
        if name in SERVER_EVENTS or name in JOB_EVENTS:
            kind = (name, entry.server, "") if name in SERVER_EVENTS else (name, "", entry.job.partition("[")[0])
            counts[kind] += 1
            last[kind] = entry.at
    for kind in sorted(counts, key=lambda kind: (-last[kind], kind)):
        yield TriggerEvent(*kind, counts[kind])


CandidateRunner = Callable[..., TrialResult]
"""The type of a function with the arguments of `run_candidate`. Worker processes import it by name, so it must be
defined at module level.
"""


class Trials:
    """Runs candidate scenarios and caches their outcomes. `seconds` limits the total time spent, and `max_runs` limits
    the total number of runs.
    """

    def __init__(
        self,
        file: str,
        seed: int,
        target: Target,
        *,
        jobs: int = 1,
        seconds: float = 60.0,
        max_runs: int = 2000,
        run: CandidateRunner = run_candidate,
    ) -> None:
        self.target = target
        self.count = 0
        self.last_passed: str | None = None
        """The last candidate scenario that ran and passed the check."""
        self._file = file
        self._jobs = jobs
        self._max_runs = max_runs
        self._run_candidate = partial(run, file=file, seed=seed, target=target)
        self._ends_at = time.monotonic() + seconds
        self._cache: dict[Candidate, TrialResult] = {}
        self._pool: ProcessPoolExecutor | None = None

    def __enter__(self) -> Self:
        if self._jobs > 1:
            self._pool = ProcessPoolExecutor(self._jobs, get_context("spawn"), initializer=exit_with_parent)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # The user's code may change before the next search.
        _parse_cached.cache_clear()
        _run_text.cache_clear()
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    @property
    def is_exhausted(self) -> bool:
        """Whether the search has reached its time limit or its maximum number of simulation runs."""
        return self.count >= self._max_runs or time.monotonic() >= self._ends_at

    def first_failing(self, candidates: Iterable[Candidate]) -> tuple[int, TrialResult] | None:
        """Return the index and outcome of the first candidate scenario that fails the check, or None if none does. The
        result does not depend on how many processes run the candidates.
        """
        for number, (candidate, result) in enumerate(self._results(candidates)):
            if result.fails:
                return number, result
            if result.trace_hash:
                self.last_passed = candidate.text
        return None

    def _results(self, candidates: Iterable[Candidate]) -> Iterator[tuple[Candidate, TrialResult]]:
        waiting: deque[tuple[Candidate, Future[TrialResult] | None]] = deque()
        try:
            for candidate in candidates:
                waiting.append((candidate, self._submit(candidate)))
                if len(waiting) >= self._jobs:
                    yield self._collect(*waiting.popleft())
            while waiting:
                yield self._collect(*waiting.popleft())
        except BrokenProcessPool as error:
            raise HarnessError(
                "a worker process crashed; shrink with --jobs 1 to find the candidate that caused it"
            ) from error
        finally:
            for _, future in waiting:
                if future is not None:
                    future.cancel()

    def _submit(self, candidate: Candidate) -> Future[TrialResult] | None:
        """Start running a candidate scenario in a worker process. Returns None if no worker is needed, for example
        because the outcome is already cached.
        """
        if self._pool is None or candidate in self._cache or self.is_exhausted or self._validation_error(candidate):
            return None
        return self._pool.submit(self._run_candidate, candidate)

    def _collect(self, candidate: Candidate, future: Future[TrialResult] | None) -> tuple[Candidate, TrialResult]:
        if candidate not in self._cache:
            if future is None and self.is_exhausted:
                return candidate, TrialResult(fails=False, explanation="the search ran out of time")
            if error := self._validation_error(candidate):
                self._cache[candidate] = TrialResult(fails=False, explanation=error)
            else:
                self.count += 1
                self._cache[candidate] = self._run_candidate(candidate) if future is None else future.result()
        return candidate, self._cache[candidate]

    def _validation_error(self, candidate: Candidate) -> str:
        """Return the reason why the candidate is not a valid scenario, or "" if it is valid. Validation rejects most
        candidates without running them.
        """
        try:
            _parse_cached(candidate.text, self._file)
        except ScenarioError as error:
            return str(error)
        return ""
