"""A named job that reduces counts each message in exactly one result, whatever faults and retries it meets."""

from __future__ import annotations

import json
import time
from random import Random

import pytest

import palm
from palm.errors import ResultRejected
from tests.named_jobs.distance import DISTANT
from tests.named_jobs.supervision import Supervisor, generate_fault, small_simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

RUNNING: list[Reduction] = []


class Check(palm.RegisteredServer):
    def wrap(self, number: int) -> list[int]:
        time.sleep(0.01)
        if number in RUNNING[0].failing:
            raise ValueError(number)
        return [number]


class Join(palm.ReduceServer):
    def join(self, one: list[int], other: list[int]) -> list[int]:
        return sorted(one + other)


class Reduction:
    """Is also the job's sink, which stores each result under its id."""

    def __init__(self, sim, count: int) -> None:
        self.failing, self.rejects = set[int](), False
        self.results: dict[str, list[int]] = {}
        route = ["check.wrap", "join.join"]
        self.supervisor = Supervisor(
            sim, "job", lambda client: client.run("job", range(count), route, into=self, max_failures=None)
        )
        RUNNING[:] = [self]

    def write(self, output: palm.Output) -> None:
        if self.rejects:
            raise ResultRejected("no")
        with self.supervisor.step("write"):
            for id, payload in output:
                assert self.results.setdefault(id, json.loads(payload)) == json.loads(payload)


@pytest.mark.reaches(DISTANT, "a retry gives a second result", "a rejected result is written again", "kill")
@random_examples(4)
def test_each_run_reduces_the_messages_that_succeed_in_it(seed: int) -> None:
    with small_simulation(rng := Random(seed)) as sim:
        sim.serve(Check, name="check")
        sim.serve(Join, name="join")
        job = Reduction(sim, count := rng.randint(1, 12))
        supervisor, jobs = job.supervisor, job.supervisor.jobs
        pending, written, held = set(range(count)), list[list[int]](), list[list[int]]()
        for _ in range(4):
            job.failing, job.rejects = {number for number in pending if rng.random() < 0.4}, rng.random() < 0.4
            supervisor.faults = [generate_fault(rng) for _ in range(rng.randint(0, 2))]
            supervisor.start()
            assert supervisor.wait_until(lambda supervisor=supervisor: not supervisor.is_running)
            if held and not job.rejects:
                reach("a rejected result is written again")
            # Limit in docs/named-jobs.md: "After `retry`, a reduction covers only the retried messages, so a sink
            # that appends gets a second total for their keys."
            if succeeded := sorted(pending - job.failing):
                if written:
                    reach("a retry gives a second result")
                held.append(succeeded)
            if not job.rejects:
                written, held = written + held, []
            pending = job.failing
            assert list(job.results.values()) == written
            assert [json.loads(result) for outcome in jobs.outcomes("job") for result in outcome.results] == written
            failures = [outcome.payload for outcome in jobs.failures("job")]
            assert failures == [*sorted(pending), *(json.dumps(one).replace(" ", "").encode() for one in held)]
            assert tuple(jobs.info("job").ledger) == (count, count - len(pending), len(pending), 0, 0, 0)
            assert jobs.retry("job") == len(failures)
        supervisor.end(deletes_job=True)
