"""Runs many combinations of scenario files and seeds, in one or more processes.

The runs share no state, so throughput scales linearly with the number of cores. Worker processes are spawned and
receive only paths and seeds; each worker loads the scenarios itself.
"""

from __future__ import annotations

import multiprocessing
from collections import deque
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import blake2b
from typing import Callable, Generator, Iterable, TypeVar

from palm.errors import HarnessError, PalmError
from palm.lab.pool_worker import exit_with_parent
from palm.scenario.checks.coverage import Combination, combinations_of
from palm.scenario.run.chaos import with_chaos
from palm.scenario.run.simulation import Result, run
from palm.scenario.scenario import load
from palm.sim.history import History

T = TypeVar("T")
R = TypeVar("R")

HARNESS_FAILED = 3
QUEUED_PER_PROCESS = 2
"""The number of simulations queued for each worker process. Queuing simulations keeps each worker process busy. The
queue is kept short so that little work is wasted if the caller stops the series of simulations early.
"""


@dataclass(frozen=True, slots=True)
class SweepTask:
    path: str
    seed: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SweepOutcome:
    """The outcome of running one scenario with one seed. `result` omits the event history to save memory. If the
    scenario could not be run, `result` is None and `error` says why.
    """

    task: SweepTask
    result: Result | None
    combinations: frozenset[Combination] = frozenset()
    error: str = ""

    @property
    def exit_code(self) -> int:
        return HARNESS_FAILED if self.result is None else self.result.verdict.exit_code


def derived_seeds(base: str, scenario: str, seeds: Iterable[int]) -> list[int]:
    """Derive simulation seeds from the string `base`, which is usually a commit hash. Each commit is then tested with
    different seeds, and the same commit always gets the same seeds.
    """
    return [
        int.from_bytes(blake2b(f"{base}/{scenario}/{seed}".encode(), digest_size=8).digest(), "big") >> 1
        for seed in seeds
    ]


def run_task(task: SweepTask) -> SweepOutcome:
    """Run one scenario with one seed in this process. If the simulator fails, the error is returned in the outcome
    instead of being raised.
    """
    try:
        scenario = _load_cached(task.path)
        result = run(scenario, task.seed)
    except PalmError as error:
        return SweepOutcome(task=task, result=None, error=f"{type(error).__name__}: {error}")
    steps = with_chaos(scenario, task.seed)[0].script
    combinations = combinations_of(result.history, {step.id: step.action_name for step in steps})
    return SweepOutcome(
        task=task,
        result=replace(result, history=History(entries=(), end_ns=result.history.end_ns)),
        combinations=combinations,
    )


_load_cached = lru_cache(maxsize=64)(load)


def sweep(tasks: Iterable[SweepTask], jobs: int) -> Generator[SweepOutcome, None, None]:
    """Run each task (a scenario and a seed), and yield the outcomes in the order of the tasks. Close the generator to
    stop early. Raises HarnessError if a worker process dies.
    """
    yield from parallel_map(run_task, tasks, jobs)


def parallel_map(function: Callable[[T], R], tasks: Iterable[T], jobs: int) -> Generator[R, None, None]:
    """Call `function` on each task in parallel, and yield the results in the order of the tasks. `jobs` is the number
    of processes to use. `function` must be picklable.
    """
    if jobs <= 1:
        yield from map(function, tasks)
        return
    pool = ProcessPoolExecutor(jobs, mp_context=multiprocessing.get_context("spawn"), initializer=exit_with_parent)
    try:
        pending: deque[Future[R]] = deque()
        for task in tasks:
            pending.append(pool.submit(function, task))
            if len(pending) >= jobs * (QUEUED_PER_PROCESS + 1):
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    except BrokenProcessPool as error:
        raise HarnessError("a worker process crashed; run with --jobs 1 to find the seed that caused it") from error
    finally:
        pool.shutdown(cancel_futures=True)
