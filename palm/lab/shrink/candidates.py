"""Runs smaller variants (candidates) of a failing scenario, optionally in parallel, and reports which of them still
fail the same check.

A candidate is accepted only if it fails for the same reason as the original scenario:

- The same check fails.
- Every fault that had an effect in the original scenario still has an effect.
- The check passes in the control run, which is the same candidate without faults.
- Every server that had a surviving instance in the original scenario still has one.
"""

from __future__ import annotations

import multiprocessing
import time
from collections import Counter, deque
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field, replace
from types import TracebackType
from typing import Callable, Iterable, Iterator, Mapping, NamedTuple, Self

from palm.errors import HarnessError, ScenarioError
from palm.lab.sweep import end_with_parent
from palm.scenario.checks.verdict import Verdict
from palm.scenario.run.simulation import Result, RunFailed, attempt
from palm.scenario.scenario import parse
from palm.sim.history import EntryKind, History

OF_SERVERS = ("handling", "answered", "elected", "lease-expired", "registered")
OF_JOBS = ("delivered", "sent")


HARNESS = "harness"
"""The name that stands in for a failed check when the simulator itself raises an error. `Target.of` then holds the kind
of error.
"""


class Target(NamedTuple):
    """The check that a smaller scenario must still fail, identified by the check's name and the job, server or function
    that it applies to.
    """

    check: str
    of: str

    def __str__(self) -> str:
        if self.check == HARNESS:
            return f"the harness ({self.of})"
        return f"{self.check} of {self.of}" if self.of else self.check


class Moment(NamedTuple):
    """An event that could trigger a step of the fault script, because it was the last event of its kind before that
    step ran. The event is identified as the `nth` of its kind at a server or in a job.
    """

    event: str
    server: str
    job: str
    nth: int
    at: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A smaller scenario to try while minimizing a failure. If the failure depends on faults, `control` is the same
    scenario without any faults.
    """

    text: str
    control: str | None = None
    idle: frozenset[str] | None = None
    """The IDs of the faults that are allowed to have no effect when this scenario runs, or None to allow that for every
    fault.
    """
    extinct: frozenset[str] | None = None
    """The servers that are allowed to end with no live instance, or None to allow all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sight:
    """The outcome of running a candidate scenario."""

    breaks: bool
    why: str = ""
    """The failed check's explanation, or the reason why the candidate scenario was rejected."""
    trace_hash: str = ""
    events: int = 0
    idle: frozenset[str] = frozenset()
    """The script steps that never ran or had no effect."""
    extinct: frozenset[str] = frozenset()
    """Servers that had no instance left at the end."""
    started: Mapping[str, int] = field(default_factory=dict)
    """The time at which each step of the fault script started."""
    before: Mapping[str, tuple[Moment, ...]] = field(default_factory=dict)
    """For each step of the fault script, the events that preceded it, latest first."""


def targets(seen: Result | RunFailed) -> list[Target]:
    """Return the failures of a run that a minimized scenario could reproduce.

    The failures are the checks that failed, in the order in which they were evaluated. If the simulator itself raised
    an error, that error is the only failure.
    """
    if isinstance(seen, RunFailed):
        return [Target(HARNESS, seen.kind)]
    return [Target(one.check, one.of) for one in seen.checks if one.verdict is Verdict.BROKEN]


def look(candidate: Candidate, file: str, seed: int, target: Target) -> Sight:
    """Run a candidate scenario and return its outcome. A candidate that cannot run, or that fails with a different
    error, does not count as reproducing the failure.
    """
    sight = _look_at(candidate.text, file, seed, target)
    if sight.breaks and candidate.idle is not None and not sight.idle <= candidate.idle:
        return replace(
            sight, breaks=False, why=f"nothing was touched by {', '.join(sorted(sight.idle - candidate.idle))}"
        )
    if sight.breaks and candidate.extinct is not None and not sight.extinct <= candidate.extinct:
        # Reject a scenario in which a fault kills every instance of a server, because almost any check fails then.
        return replace(
            sight, breaks=False, why=f"no instance is left of {', '.join(sorted(sight.extinct - candidate.extinct))}"
        )
    if sight.breaks and candidate.control is not None and _look_at(candidate.control, file, seed, target).breaks:
        return Sight(breaks=False, why="it breaks without any fault")
    return sight


def _look_at(text: str, file: str, seed: int, target: Target) -> Sight:
    try:
        scenario = parse(text, file)
        seen = attempt(scenario, seed)
    except ScenarioError as error:
        return Sight(breaks=False, why=str(error))
    if isinstance(seen, Result):
        why = next((one.why for one in seen.checks if (one.check, one.of) == target), "")
    elif target not in targets(seen):
        return Sight(breaks=False, why=str(seen))
    else:
        why = str(seen)
    history = seen.history
    return Sight(
        breaks=target in targets(seen),
        why=why,
        trace_hash=seen.trace_hash,
        events=seen.events,
        idle=frozenset(step.id for step in scenario.script if not history.touched.get(step.id)),
        extinct=_extinct(history),
        started={step: spans[0].start for step, spans in history.active.items()},
        before={step: tuple(_before(history, spans[0].start)) for step, spans in history.active.items()},
    )


def _extinct(history: History) -> frozenset[str]:
    lives: dict[str, dict[str, bool]] = {}
    for entry in history.entries:
        if entry.kind in _COMES_OR_GOES:
            lives.setdefault(entry.server, {})[entry.instance] = _COMES_OR_GOES[entry.kind]
    return frozenset(server for server, instances in lives.items() if not any(instances.values()))


_COMES_OR_GOES = {
    EntryKind.STARTED: True,
    EntryKind.RESUMED: True,
    EntryKind.CRASHED: False,
    EntryKind.SUSPENDED: False,
    EntryKind.STOPPED: False,
}


def _before(history: History, moment: int) -> Iterator[Moment]:
    counts: Counter[tuple[str, str, str]] = Counter()
    last: dict[tuple[str, str, str], int] = {}
    for entry in history.entries:
        if entry.at > moment:
            break
        name = entry.kind.value
        if name in OF_SERVERS or name in OF_JOBS:
            kind = (name, entry.server, "") if name in OF_SERVERS else (name, "", entry.job.partition("[")[0])
            counts[kind] += 1
            last[kind] = entry.at
    for kind in sorted(counts, key=lambda kind: (-last[kind], kind)):
        yield Moment(*kind, counts[kind], last[kind])


Look = Callable[[Candidate, str, int, Target], Sight]
"""The type of a function that runs one candidate scenario. Worker processes import the function by name, so it must be
defined at module level.
"""


class Trials:
    """Runs candidate scenarios and caches their outcomes, for at most `seconds` seconds and `most` runs."""

    def __init__(
        self,
        file: str,
        seed: int,
        target: Target,
        *,
        jobs: int = 1,
        seconds: float = 60.0,
        most: int = 2000,
        look: Look = look,
    ) -> None:
        self.target = target
        self.count = 0
        self.passed: str | None = None
        """The last candidate scenario that ran and passed the check."""
        self._file = file
        self._seed = seed
        self._jobs = jobs
        self._most = most
        self._look = look
        self._ends_at = time.monotonic() + seconds
        self._seen: dict[Candidate, Sight] = {}
        self._pool: ProcessPoolExecutor | None = None

    def __enter__(self) -> Self:
        if self._jobs > 1:
            context = multiprocessing.get_context("spawn")
            self._pool = ProcessPoolExecutor(self._jobs, mp_context=context, initializer=end_with_parent)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    @property
    def spent(self) -> bool:
        """Whether the search has reached its time limit or its maximum number of simulation runs."""
        return self.count >= self._most or time.monotonic() >= self._ends_at

    def first(self, candidates: Iterable[Candidate]) -> tuple[int, Sight] | None:
        """Return the index and outcome of the first candidate scenario that fails the check, or None if none does. The
        result does not depend on how many processes run the candidates.
        """
        for number, (candidate, sight) in enumerate(self._looks(candidates)):
            if sight.breaks:
                return number, sight
            if sight.trace_hash:
                self.passed = candidate.text
        return None

    def _looks(self, candidates: Iterable[Candidate]) -> Iterator[tuple[Candidate, Sight]]:
        waiting: deque[tuple[Candidate, Future[Sight] | None]] = deque()
        try:
            for candidate in candidates:
                waiting.append((candidate, self._begin(candidate)))
                if len(waiting) >= self._jobs:
                    yield self._end(*waiting.popleft())
            while waiting:
                yield self._end(*waiting.popleft())
        finally:
            for _, future in waiting:
                if future is not None:
                    future.cancel()

    def _begin(self, candidate: Candidate) -> Future[Sight] | None:
        """Start running a candidate scenario in a worker process. Returns None if no worker is needed, for example
        because the outcome is already cached.
        """
        if self._pool is None or candidate in self._seen or self.spent or self._refused(candidate):
            return None
        return self._pool.submit(self._look, candidate, self._file, self._seed, self.target)

    def _end(self, candidate: Candidate, future: Future[Sight] | None) -> tuple[Candidate, Sight]:
        if candidate not in self._seen:
            if future is None and self.spent:
                return candidate, Sight(breaks=False, why="there was no time left")
            refused = self._refused(candidate)
            if refused:
                self._seen[candidate] = Sight(breaks=False, why=refused)
            else:
                self.count += 1
                self._seen[candidate] = self._result(candidate, future)
        return candidate, self._seen[candidate]

    def _result(self, candidate: Candidate, future: Future[Sight] | None) -> Sight:
        try:
            return self._look(candidate, self._file, self._seed, self.target) if future is None else future.result()
        except BrokenProcessPool as error:
            raise HarnessError("a process of the search died; shrink with --jobs 1 to see which candidate") from error

    def _refused(self, candidate: Candidate) -> str:
        """Return the reason why the candidate is not a valid scenario, or "" if it is valid. Validation rejects most
        candidates without running them.
        """
        try:
            parse(candidate.text, self._file)
        except ScenarioError as error:
            return str(error)
        return ""
