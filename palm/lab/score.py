"""Mutation testing for scenarios: inserts each of a set of known bugs into PALM's code, and runs the scenarios that are
expected to detect it.

Each scenario runs in its own process, because inserting a bug changes the process's code. A run that hangs or exhausts
its memory is killed, which also counts as detecting the bug.
"""

from __future__ import annotations

import multiprocessing
import resource
import signal
from collections import deque
from dataclasses import dataclass, field
from multiprocessing.connection import Connection, wait
from pathlib import Path
from time import monotonic
from typing import Generator, Literal, NamedTuple, Sequence

from palm.errors import HarnessError, ScenarioError
from palm.lab.planted import PLANTED, Planted
from palm.scenario.checks.checkers import Verdict
from palm.scenario.run.simulation import run
from palm.scenario.scenario import load

RUN_LIMIT_S = 60
"""The CPU time limit in seconds for one scenario run. A wall-clock limit would be exceeded on a busy machine, which
would wrongly count as detecting the bug. The longest run without a bug takes a few seconds.
"""

WAIT_LIMIT_S = 1800.0
"""The wall-clock limit for one scenario run, which ends a run that hangs without using the CPU."""

MEMORY_LIMIT_BYTES = 2 << 30

CONTROL = "nothing planted"


class Case(NamedTuple):
    """A scenario file, relative to the scenario directory, and a seed."""

    file: str
    seed: int


class RunAnswer(NamedTuple):
    """The result of running one scenario with one seed.

    `how` is the verdict, or "no run" if the scenario could not be run. `what` names the failed checks or the error.
    """

    how: Literal["holds", "broken", "inconclusive", "no run"]
    what: str


@dataclass(slots=True)
class BugScore:
    """The results of running the scenarios with one planted (deliberately inserted) bug."""

    name: str
    cases: Sequence[Case]
    answers: dict[Case, RunAnswer] = field(default_factory=dict)

    @property
    def found(self) -> list[Case]:
        return [case for case in self.cases if self.answers[case].how == "broken"]

    @property
    def by(self) -> dict[str, str]:
        """Maps each scenario file that detected the bug to a description of its first failure."""
        first: dict[str, str] = {}
        for case in self.found:
            first.setdefault(case.file, self.answers[case].what)
        return first


def score(root: Path, *, seeds: int, jobs: int, bugs: Sequence[Planted]) -> Generator[BugScore, None, None]:
    """Yield a `BugScore` for each bug in order, and finally one for a control run of the same scenarios without any
    bug.

    `root` is the scenario directory. Each scenario file runs with `seeds` different seeds: first the seeds that the
    file pins, then 0, 1 and so on. Raises ScenarioError if a scenario does not exist, and HarnessError if a bug cannot
    be inserted.
    """
    rows = [
        BugScore(bug.name, [case for file in bug.caught_by for case in _cases(root, f"{file}.yaml", seeds)])
        for bug in bugs
    ]
    rows.append(BugScore(CONTROL, list(dict.fromkeys(case for row in rows for case in row.cases))))
    waiting = deque((row, case) for row in rows for case in row.cases)
    under_way: dict[Connection, tuple[BugScore, _Run]] = {}
    try:
        for row in rows:
            while len(row.answers) < len(row.cases):
                while waiting and len(under_way) < jobs:
                    owner, case = waiting.popleft()
                    started = _Run(root, owner.name, case)
                    under_way[started.end] = (owner, started)
                ready = wait(list(under_way), timeout=0.5)
                for end, (owner, one) in list(under_way.items()):
                    answer = one.answer() if end in ready else one.overdue()
                    if answer is not None:
                        del under_way[end]
                        owner.answers[one.case] = answer
            yield row
    finally:
        for _, one in under_way.values():
            one.stop()


def _cases(root: Path, file: str, seeds: int) -> list[Case]:
    pinned = load(root / file).runs.seeds.pinned
    return [Case(file, seed) for seed in list(dict.fromkeys([*pinned, *range(seeds)]))[:seeds]]


class _Run:
    """A child process that runs one scenario with one seed, after inserting one deliberate bug into PALM's code."""

    def __init__(self, root: Path, name: str, case: Case) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__])
        self.case = case
        self.end, theirs = context.Pipe(duplex=False)
        self._process = context.Process(target=_run_case, args=(theirs, str(root / case.file), name, case.seed))
        self._process.start()
        theirs.close()
        self._until = monotonic() + WAIT_LIMIT_S

    def answer(self) -> RunAnswer:
        """Wait for the child process's result. Raises HarnessError if the scenario could not be run."""
        try:
            answer: RunAnswer = self.end.recv()
        except EOFError:
            self._process.join()
            code = self._process.exitcode
            said = f"the process exited with code {code}"
            if code == -signal.SIGXCPU:
                said = f"did not end within {RUN_LIMIT_S} s of CPU time"
            answer = RunAnswer("broken", said)
        self.stop()
        if answer.how == "no run":
            raise HarnessError(answer.what)
        return answer

    def overdue(self) -> RunAnswer | None:
        if monotonic() < self._until:
            return None
        self.stop()
        return RunAnswer("broken", f"did not end within {WAIT_LIMIT_S:.0f} s")

    def stop(self) -> None:
        self._process.kill()
        self._process.join()
        self.end.close()


def _run_case(end: Connection, path: str, name: str, seed: int) -> None:
    """Insert one deliberate bug into PALM's code, and run one scenario with one seed. This function is the child
    process's entry point.
    """
    try:
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
    except (OSError, ValueError):
        pass  # macOS does not support this limit
    resource.setrlimit(resource.RLIMIT_CPU, (RUN_LIMIT_S, resource.RLIM_INFINITY))
    bug = next((one for one in PLANTED if one.name == name), None)
    try:
        if bug is None:
            end.send(_answer(path, seed))
        else:
            with bug.in_place():
                end.send(_answer(path, seed))
    except (ValueError, ScenarioError) as error:
        end.send(RunAnswer("no run", str(error)))


def _answer(path: str, seed: int) -> RunAnswer:
    try:
        result = run(load(path), seed)
    except HarnessError as error:
        return RunAnswer("broken", f"the simulator failed: {str(error):.160}")
    except MemoryError:
        return RunAnswer("broken", f"took more than {MEMORY_LIMIT_BYTES >> 30} GiB of memory")
    broken = dict.fromkeys(one.check for one in result.checks if one.verdict is Verdict.BROKEN)
    return RunAnswer(result.verdict.value, ", ".join(broken))
