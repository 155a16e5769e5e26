"""A task takes the same course, at the same pace, wherever its stages run.

A stage runs on the instance of the route's first dispatcher, on another server's, or through a client on an instance
that has none. One task runs at a time, so its functions alone decide its course, and each delay has one cause.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import pytest

import palm
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

SERVERS = ["home", "away", "bare"]
"""The last has no dispatcher."""
RETRIES, BACKOFF_S, WORK_S = 2, 1, 0.2
SOON_S, PLANNED_S, TAKEOVER_S = 0.1, 4.5, 11
"""The time until a function starts: if a notice announces it, if a dispatcher must first find out where it can run, and
if the previous one has died.
"""
ENDINGS = ["return"] * 7 + ["raise"] * 3 + ["cancel", "die"] * 2 + ["reject", "nothing"]


class Run(NamedTuple):
    """The properties of a task that its function observes in one run."""

    server: str
    stage: int
    tries: int
    payload: list[int]
    checkpoint: int | None
    identity: tuple[str, str, dict[str, str]]


@dataclass
class Course:
    """The script of the current task, and what it has done."""

    sim: Simulation
    endings: list[str]
    runs: list[Run] = field(default_factory=list)
    times: list[float] = field(default_factory=list)


class Scripted(palm.RegisteredServer):
    course: Course
    place = ""

    @palm.function(retries=RETRIES, backoff=BACKOFF_S, retry_on=ConnectionError)
    def patient(self, payload: list[int]) -> list[int] | None:
        return self._follow(payload)

    @palm.function(at_most_once=True)
    def once(self, payload: list[int]) -> list[int] | None:
        return self._follow(payload)

    def twice(self, payload: list[int]) -> Iterator[list[int]]:
        yield from (payload, [*payload, -1])

    def label(self, payload: list[int]) -> list:
        return [self.message.id, *payload]

    def _follow(self, payload: list[int]) -> list[int] | None:
        course, message, number = Scripted.course, self.message, len(Scripted.course.runs)
        identity = message.id, message.caller, message.headers
        course.runs.append(Run(self.place, message.stage, message.tries, payload, message.progress, identity))
        course.times.append(course.sim.now)
        ending = course.endings[number]
        if ending == "cancel":
            self.get_task(message.id).cancel()
        elif ending != "die" and self.place != "bare":  # only a dispatcher stores progress
            message.set_progress(number)
        time.sleep(WORK_S)
        if ending == "die":
            course.sim.at(course.sim.now + 1, lambda: course.sim.restart(f"{self.place}[0]"))
            os._exit(1)
        if ending in ("raise", "reject"):
            raise ConnectionError if ending == "raise" else ValueError
        return None if ending == "nothing" else [*payload, number]


class Expected:
    """Generates the script of a task that is replayed until it is done, and predicts its course in a plain loop."""

    def __init__(self, rng: Random, id: str, stages: list[tuple[str, str]]) -> None:
        self.endings: list[str] = []
        self.runs: list[Run] = []
        self.gaps: list[tuple[float, float]] = []
        """The least and the most time before each run."""
        self.failures: list[type] = []
        self.tries: list[type | None] = []
        self.attempts, self.payload, self.progress = 1, [], None
        self._rng, self._stages, self._identity = rng, stages, (id, stages[0][0], {"owner": id})
        self._stage, self._failed_tries, self._is_past_once = 0, 0, False
        self._gap, self._progress_stage = (0, SOON_S), None
        self._planned: set[int] = set()
        while self._stage < len(stages) and self.payload is not None:
            self._run()
        self.tries.append(None)

    def _run(self) -> None:
        (server, function), number = self._stages[self._stage], len(self.runs)
        checkpoint = self.progress if self._progress_stage == self._stage else None
        is_first_visit = self._stage not in self._planned
        self._planned.add(self._stage)
        self.runs.append(Run(server, self._stage, self._failed_tries + 1, self.payload, checkpoint, self._identity))
        self.gaps.append((0, PLANNED_S) if is_first_visit else self._gap)

        is_interesting = number < 8 and (self._stage or self._rng.random() < 0.5)  # all routes begin alike
        ending = self._rng.choice(ENDINGS) if is_interesting else "return"
        if (ending == "die" and "die" in self.endings) or (ending == "cancel" and server == "bare"):
            ending = "return"
        self.endings.append(ending)
        # Limit in docs/tasks.md: "`set_progress` does nothing on an instance without `--journal`."
        if ending not in ("cancel", "die") and server != "bare":
            self.progress, self._progress_stage = number, self._stage
        self._gap = WORK_S, WORK_S + SOON_S

        if ending == "nothing":
            self.payload = None
        elif ending == "return":
            self._advance(function, number)
        elif ending == "raise" and function == "patient" and self._failed_tries < RETRIES:
            reach(f"a stage is retried at {server}")
            backoff_s = BACKOFF_S * 2**self._failed_tries
            self._failed_tries += 1
            self._gap = WORK_S + 0.75 * backoff_s, WORK_S + backoff_s + SOON_S
            self._try_again(palm.HandlerFailed)
        elif ending == "die":
            self._die(server, function)
        elif ending == "cancel":
            if function == "once":
                reach("an at-most-once stage finishes after a cancellation")
                self._advance(function, number)
            self._fail(palm.JobCancelled)
            self.attempts -= self._stage == len(self._stages)  # the replay finds the result
        else:
            self._fail(palm.HandlerFailed)

    def _advance(self, function: str, number: int) -> None:
        self._stage, self._failed_tries, self.payload = self._stage + 1, 0, [*self.payload, number]
        self._is_past_once |= function == "once"

    def _die(self, server: str, function: str) -> None:
        reach(f"a process dies at {server}")
        if server != "bare":  # its new dispatcher must find out again where the later stages can run
            self._planned = set(range(self._stage + 1))
        self._try_again(palm.FateUnknown)
        if function == "once":  # the next claim ends it
            self._fail(palm.FateUnknown)
        self._gap = WORK_S, TAKEOVER_S

    def _try_again(self, error: type) -> None:
        self.tries.append(error)
        self.attempts += 1

    def _fail(self, error: type) -> None:
        self._try_again(error)
        self.failures.append(error)
        self._failed_tries = 0
        if not self._is_past_once:
            self._stage, self.payload = 0, []


def start_servers(sim: Simulation) -> None:
    start = sim.cluster.start_dispatcher
    sim.cluster.start_dispatcher = lambda instance, context: instance.name == "bare" or start(instance, context)
    for name in SERVERS:
        sim.serve(type(name, (Scripted,), {"place": name}), name=name)
    sim._let_servers_start()


def check_task(sim: Simulation, client: palm.Client, rng: Random, id: str) -> None:
    servers = ["home", *rng.choices(SERVERS, k=rng.choice([0, 1, 2, 2]))]
    stages = [(server, rng.choice(["patient", "patient", "once"])) for server in servers]
    splits, expected = rng.random() < 0.3, Expected(rng, id, stages)
    if expected.endings[-1] == "cancel":
        splits = False
    route = [f"{server}.{function}" for server, function in stages]
    route += [f"{rng.choice(SERVERS)}.twice", f"{rng.choice(SERVERS)}.label"] if splits else []
    course = Scripted.course = Course(sim, expected.endings, times=[sim.now])

    task = client.enqueue(route, [], id=id, headers={"owner": id}, key=rng.choice([None, "k"]))
    for error in expected.failures:
        with pytest.raises(error):
            task.result(timeout=60)
        task.replay(resume=False, safe=False)
    results = task.results(timeout=60, returns=list)

    assert course.runs == expected.runs
    for (least_s, most_s), before, after in zip(expected.gaps, course.times, course.times[1:], strict=False):
        assert least_s <= after - before <= most_s
    if splits and expected.payload is not None:
        reach("a task is split")
        assert results == [[f"{id}#0", *expected.payload], [f"{id}#1", *expected.payload, -1]]
    else:
        assert results == ([] if expected.payload is None else [expected.payload])
    info = task.info()
    assert [one.error and type(one.error) for one in info.tries] == expected.tries
    assert (info.attempts, info.progress) == (expected.attempts, expected.progress)


@pytest.mark.reaches(
    *(f"a stage is retried at {server}" for server in SERVERS),
    *(f"a process dies at {server}" for server in SERVERS),
    "an at-most-once stage finishes after a cancellation",
    "a task is split",
)
@random_examples(5)
def test_task_takes_the_same_course_wherever_it_runs(seed: int) -> None:
    rng = Random(seed)
    with Simulation(seed=seed) as sim:
        start_servers(sim)
        client = sim.client()
        for number in range(10):
            check_task(sim, client, rng, f"task {number}")
