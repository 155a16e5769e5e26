"""A named job that reduces gives one total, of the messages that have succeeded, whatever its faults and retries."""

from __future__ import annotations

import json
import time
from contextlib import suppress
from random import Random

import pytest

import palm
from palm.errors import BadRequest, ResultRejected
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
        self.max_failures: int | None = 0
        self._count = count
        self.supervisor = Supervisor(sim, "job", self._run)
        RUNNING[:] = [self]

    async def _run(self, client) -> None:
        route = ["check.wrap", "join.join"]
        with suppress(palm.TooManyFailures, BadRequest):  # the test reads both from the journal
            await client.run("job", range(self._count), route, into=self, max_failures=self.max_failures)

    def write(self, output: palm.Output) -> None:
        if self.rejects:
            raise ResultRejected("no")
        with self.supervisor.step("write"):
            for id, payload in output:
                assert self.results.setdefault(id, json.loads(payload)) == json.loads(payload)


@pytest.mark.reaches(DISTANT, "a total is withheld", "a retry is refused", "a rejected result is written again", "kill")
@random_examples(4)
def test_the_first_run_within_the_limit_gives_the_only_total(seed: int) -> None:
    with small_simulation(rng := Random(seed)) as sim:
        sim.serve(Check, name="check")
        sim.serve(Join, name="join")
        job = Reduction(sim, count := rng.randint(1, 12))
        supervisor, jobs = job.supervisor, job.supervisor.jobs
        pending, written, held = set(range(count)), list[list[int]](), list[list[int]]()
        for _ in range(4):
            job.failing, job.rejects = {number for number in pending if rng.random() < 0.4}, rng.random() < 0.4
            job.max_failures = rng.choice([0, None])
            supervisor.faults = [generate_fault(rng) for _ in range(rng.randint(0, 2))]
            supervisor.start()
            assert supervisor.wait_until(lambda supervisor=supervisor: not supervisor.is_running)
            if held and not job.rejects:
                reach("a rejected result is written again")
            if written or held:
                if pending - job.failing:
                    reach("a retry is refused")
            else:
                pending = job.failing
                if pending and job.max_failures == 0:
                    reach("a total is withheld")
                elif succeeded := sorted(set(range(count)) - pending):
                    held.append(succeeded)
            if not job.rejects:
                written, held = written + held, []
            assert list(job.results.values()) == written
            assert [json.loads(result) for outcome in jobs.outcomes("job") for result in outcome.results] == written
            failures = [outcome.payload for outcome in jobs.failures("job")]
            assert failures == [*sorted(pending), *(json.dumps(one).replace(" ", "").encode() for one in held)]
            others = count - len(pending)
            delivered, in_flight = (others, 0) if written or held else (0, others)
            assert tuple(jobs.info("job").ledger) == (count, delivered, len(pending), 0, 0, in_flight)
            assert jobs.retry("job") == len(failures)
        supervisor.end(deletes_job=True)
