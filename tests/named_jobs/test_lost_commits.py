"""Named jobs against a model, while the journal loses its last commits and the client is killed."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from palm import Files, JobTakenOver, JournalError, RegisteredServer
from palm.testing import Simulation
from scenarios.durable.stream import ROUTE, Minutes, Paced, Users, clicks, observed, serial
from tests.named_jobs.test_named_jobs import Collect, Rows, rows
from tests.support.examples import seeds

COUNT = 40
SEEDS = seeds(200, in_ci=3)


class Maths(RegisteredServer):
    def double(self, n: int) -> int:
        if n == 0:
            raise ValueError(n)
        return 2 * n


def inject_failovers(sim: Simulation, rng: random.Random, duration_s: float) -> None:
    """Schedule three failovers, and kill the client at about half of them."""
    for _ in range(3):
        start_s, lag_s = sim.now + rng.uniform(0, duration_s), rng.choice([0.01, 0.05, 0.3, 1])
        sim.at(start_s, lambda lag_s=lag_s: sim.inject("journal.lose-commits", seconds=lag_s))
        if rng.random() < 0.5:
            sim.at(start_s + lag_s, lambda: sim.inject("client.crash", client="client-0"))


def run_until_stable(sim: Simulation, run: Callable[[], Any]) -> Any:
    """Run the job, and run it again after the last failover, which may have undone its end."""
    for _ in range(3):
        try:
            run()
            break
        except JobTakenOver as error:
            # Limit in docs/guarantees.md: "If the journal loses a whole named job, `run` raises
            # `JobTakenOver`, and the next `run` starts from the beginning."
            assert "lost" in str(error), "only a job that the journal no longer lists may stop"
    sim.run(5)
    return run()


@pytest.mark.parametrize("seed", SEEDS)
def test_every_message_has_one_outcome_and_reaches_every_sink(seed: int, tmp_path: Path) -> None:
    """`Collect` also fails if an output's id is used again for other results."""
    with Simulation(seed=seed) as sim:
        sim.serve(Maths, name="maths", service_s=0.02)
        client, outside, path = sim.client(), Collect(), tmp_path / "out.jsonl"
        files = Files(str(path))
        inject_failovers(sim, random.Random(seed), 1.2)
        source = Paced(list(range(COUNT)), 0.15)
        run = run_until_stable(
            sim, lambda: client.run("job", source, "maths.double", into=[Rows(), outside, files], max_failures=1)
        )
        expected = [2 * n for n in range(1, COUNT)]
        assert tuple(run.ledger) == (COUNT, COUNT - 1, 1, 0, 0, 0)
        assert [int(result) for outcome in run.outcomes() for result in outcome.results] == rows(sim) == expected
        # Limit in docs/guarantees.md: "Other sinks may receive some results again, in outputs with new
        # ids."
        assert set(outside.results) == set(map(json.loads, path.read_text().split())) == set(expected)


@pytest.mark.parametrize("seed", SEEDS)
def test_stream_equals_its_serial_computation(seed: int) -> None:
    with Simulation(seed=seed) as sim:
        sim.serve(Users, name="users")
        sim.serve(Minutes, name="minutes")
        client, outside, events = sim.client(), Collect(), clicks(100)
        inject_failovers(sim, random.Random(seed), 1.2)
        run = run_until_stable(
            sim, lambda: client.run("clicks", Paced(events, 0.1), ROUTE, into=outside, max_failures=None)
        )
        assert observed(client, "clicks") == serial(events)
        # Limit in docs/guarantees.md: "Other sinks may receive some results again, in outputs with new
        # ids."
        written = {payload for output in outside.outputs.values() for _, payload in output}
        assert written == {result for outcome in run.outcomes() for result in outcome.results}


def test_file_keeps_its_results_if_the_end_of_the_job_is_lost(tmp_path: Path) -> None:
    """The first run has merged and deleted its part files, so the second must not replace the file with the rest."""
    with Simulation() as sim:
        sim.serve(Maths, name="maths", service_s=1)
        client, path = sim.client(), tmp_path / "out.jsonl"
        sim.at(8, lambda: sim.inject("journal.lose-commits", seconds=10))
        for _ in range(2):
            client.run("job", range(1, 11), "maths.double", into=Files(str(path)))
            sim.run(10)
        assert set(map(int, path.read_text().split())) == set(range(2, 22, 2))


def test_job_whose_claim_is_lost_continues_and_reports_no_takeover() -> None:
    with Simulation() as sim:
        sim.serve(Maths, name="maths", service_s=0.1)
        sim.at(1, lambda: sim.inject("journal.lose-commits", seconds=2))
        sim.at(1.1, lambda: sim.inject("client.crash", client="client-0"))
        assert sim.client().run("job", range(1, 41), "maths.double").ledger.delivered == 40


def test_job_that_reads_an_iterator_stops_and_the_next_run_continues() -> None:
    def numbers() -> Iterator[int]:
        for n in range(1, 21):
            time.sleep(0.1)
            yield n

    with Simulation() as sim:
        sim.serve(Maths, name="maths")
        client = sim.client()
        sim.at(1, lambda: sim.inject("journal.lose-commits", seconds=0.5))
        with pytest.raises(JournalError, match="has lost the last commits of the job 'job'"):
            client.run("job", numbers(), "maths.double", into=Rows())
        client.run("job", numbers(), "maths.double", into=Rows())
        assert rows(sim) == list(range(2, 42, 2))
