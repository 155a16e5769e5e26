"""A message does not lose the time of its leader's drain, however long it runs.

A caller's timeout allows for two runs, because a message may start again when its leader resigns.
"""

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random

import pytest

import palm
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples

HANDOVER_S = 1.0
"""The time from a leader's stop until a returned message starts, which may include a recall from a busy worker."""

PATIENCE_S = 5.0

RUNS: list[float] = []


class Pool(palm.ButterflyServer):
    def sleep(self, seconds: float) -> float:
        RUNS.append(seconds)
        time.sleep(seconds)
        return seconds

    @palm.function(at_most_once=True)
    def sleep_once(self, seconds: float) -> float:
        return self.sleep(seconds)


class Scattering(Pool, palm.ScatterGatherServer):
    def scatter(self, seconds: float) -> Iterator[float]:
        yield seconds

    def gather(self, results: list[float]) -> float:
        return results[0]


class Relay(palm.RegisteredServer):
    def echo(self, seconds: float) -> float:
        return seconds

    def split(self, seconds: float) -> Iterator[float]:
        yield from (seconds, 0.0)


@dataclass
class Stop:
    place: str
    duration_s: float
    drain_s: float = 30
    stop_at_s: float = 1
    timeout_s: float = 60
    at_most_once: bool = False
    is_job: bool = False
    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()
    seed: int = 0

    def run(self) -> float:
        """Stop the leader during one message, and return how long the message took."""
        RUNS.clear()
        with Simulation(seed=self.seed) as sim:
            sim.serve(Relay, name="relay", service_s=0)
            sim.serve(Scattering if self.place == "scattered" else Pool, name="pool", instances=4, service_s=0)
            sim.run(1)
            names = [f"pool[{index}]" for index in range(4)]
            [leader] = [name for name in names if sim.instance(name).serving.election.is_leader]
            workers = [name for name in names if name != leader]
            Random(self.seed).shuffle(workers)
            absent = {"leader": workers, "stopping worker": workers[1:]}.get(self.place, [])
            for name in absent:
                sim.drain(name)
            sim.run(1)
            client = sim.client(timeout=self.timeout_s)
            for _ in range(self.seed % 3):  # the workers take turns, and one of them will be elected
                client.call("pool.sleep", 0)
            if self.place == "later worker":  # otherwise the next leader always has the message
                client.submit(client.job([0.5], "pool.sleep"))
                sim.run(0.1)
            began = sim.now
            for name in absent:
                sim.at(began + 0.2, lambda name=name: sim.restart(name))
            if self.place == "stopping worker":
                sim.at(began + self.stop_at_s, lambda: self.drain(sim, workers[0]))
            if self.place == "later worker":
                sim.at(began + self.stop_at_s + 8, lambda: self.drain_busy_worker(sim, workers))
            sim.at(began + self.stop_at_s, lambda: self.drain(sim, leader))
            route = [*self.before, "pool.sleep_once" if self.at_most_once else "pool.sleep", *self.after]
            if self.is_job:
                assert sum(client.map([self.duration_s], route, returns=float)) == self.duration_s
            else:
                assert client.call(route, self.duration_s, returns=float) == self.duration_s
            return sim.now - began

    def drain_busy_worker(self, sim: Simulation, workers: list[str]) -> None:
        [busy] = [name for name in workers if sim.instance(name).serving.node.in_flight]
        self.drain(sim, busy)

    def drain(self, sim: Simulation, name: str) -> None:
        serving = sim.instance(name).serving
        serving.settings = replace(serving.settings, drain_s=self.drain_s)
        sim.drain(name)


@pytest.mark.parametrize("place", ["worker", "leader", "stopping worker", "scattered"])
@random_examples(8)
def test_message_runs_once_or_restarts_early(place: str, seed: int) -> None:
    rng = Random(f"{place} {seed}")
    drain_s, stop_at_s = rng.choice([2, 8, 12]), rng.uniform(0.8, 3)
    at_most_once, is_job = rng.random() < 0.2, rng.random() < 0.3
    left_s = rng.choice([drain_s / 2, drain_s + rng.uniform(-0.05, 0.3), drain_s + rng.uniform(1, 6)])
    # Limit in docs/guarantees.md: "A graceful stop loses no message, on any route, if messages end within `--drain` and
    # another instance takes over."
    if at_most_once:
        left_s = drain_s / 2
    duration_s = stop_at_s + left_s
    restarted_s = min(stop_at_s + PATIENCE_S, duration_s) + HANDOVER_S + duration_s
    timeout_s = rng.choice([restarted_s, 60])
    before = rng.choice([(), ("relay.split" if is_job else "relay.echo",)])
    after = rng.choice([(), ("relay.echo",)])
    stop = Stop(place, duration_s, drain_s, stop_at_s, timeout_s, at_most_once, is_job, before, after, seed)
    assert stop.run() <= restarted_s, stop
    if place == "worker" or at_most_once or left_s < min(drain_s, PATIENCE_S):
        assert RUNS.count(duration_s) == 1, stop


@pytest.mark.parametrize("place", ["leader", "stopping worker", "scattered"])
def test_call_runs_once_if_the_drain_outlasts_its_timeout(place: str) -> None:
    assert Stop(place, duration_s=10, drain_s=70).run() < 10.5
    assert RUNS == [10]


@pytest.mark.parametrize("is_job", [False, True])
@pytest.mark.parametrize("place", ["leader", "stopping worker", "scattered"])
def test_short_message_runs_once_with_the_default_drain(place: str, is_job: bool) -> None:
    assert Stop(place, duration_s=5, is_job=is_job).run() < 5.5
    assert RUNS == [5]


@pytest.mark.parametrize("seed", range(3))
def test_message_has_the_whole_drain_of_a_worker_that_stops_later(seed: int) -> None:
    assert Stop("later worker", duration_s=36, seed=seed).run() < 36.5
    assert RUNS.count(36) == 1


@pytest.mark.parametrize("place", ["leader", "stopping worker", "scattered"])
def test_job_does_not_spend_its_timeout_on_a_long_drain(place: str) -> None:
    """The leader does not know a job's timeout, which may be longer than the default."""
    assert Stop(place, duration_s=80, drain_s=70, timeout_s=100, is_job=True).run() <= 1 + PATIENCE_S + HANDOVER_S + 80


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("is_job", [False, True])
def test_result_reaches_the_next_leader_while_the_last_one_is_exiting(is_job: bool, seed: int) -> None:
    assert Stop("worker", duration_s=3.1, drain_s=2, is_job=is_job, seed=seed).run() < 3.3
    assert RUNS.count(3.1) == 1
