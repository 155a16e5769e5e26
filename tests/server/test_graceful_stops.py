"""A graceful stop fails and repeats nothing, and `on_stop` does not wait for the work of other instances."""

import time
from collections import Counter
from collections.abc import Iterator

import pytest

import palm
from palm.testing import Simulation

RUNS: Counter[tuple[str, float]] = Counter()
STOPPED_AT: list[float] = []


@pytest.fixture(autouse=True)
def forget_events() -> None:
    RUNS.clear()
    STOPPED_AT.clear()


class Steps:
    def check(self, order: float) -> float:
        RUNS["check", order] += 1
        time.sleep(0.02)
        return order

    @palm.function(at_most_once=True)
    def charge(self, order: float) -> float:
        RUNS["charge", order] += 1
        time.sleep(0.02)
        return order

    def split(self, seconds: float) -> Iterator[float]:
        RUNS["split", seconds] += 1
        yield from (seconds, 0.0)

    def sleep(self, seconds: float) -> float:
        RUNS["sleep", seconds] += 1
        time.sleep(seconds)
        return seconds

    @palm.function(retries=2)
    def recover(self, seconds: float) -> int:
        time.sleep(seconds)
        if self.message.tries < 3:
            raise ConnectionError
        return self.message.tries

    @palm.function(retries=1)
    def throttled(self, seconds: float) -> float:
        if self.message.tries == 1:
            time.sleep(1)
            self.raised_at = time.monotonic()
            raise palm.Retry(delay=seconds)
        return time.monotonic() - self.raised_at

    def on_stop(self) -> None:
        STOPPED_AT.append(time.monotonic())


class Plain(Steps, palm.RegisteredServer):
    pass


class Parallel(Steps, palm.ButterflyServer):
    pass


def start(sim: Simulation, kind: type, **instances: int) -> palm.Client:
    for name, count in instances.items():
        sim.serve(kind, name=name, instances=count, service_s=0)
    sim.run(1)
    return sim.client(timeout=200)


def leader_of(sim: Simulation, server: str, count: int) -> str:
    names = (f"{server}[{index}]" for index in range(count))
    return next(name for name in names if sim.instance(name).serving.election.is_leader)


@pytest.mark.parametrize("kind", [Plain, Parallel])
@pytest.mark.parametrize("seed", [0, 1])
def test_route_through_two_functions_of_one_server_fails_nothing(kind: type, seed: int) -> None:
    with Simulation(seed=seed) as sim:
        client = start(sim, kind, pay=2)
        leader = leader_of(sim, "pay", 2)
        sim.when("handling", lambda _: sim.drain(leader), nth=3)
        assert sorted(client.map(range(20), ["pay.check", "pay.charge"], returns=float)) == list(range(20))
    assert set(RUNS.values()) == {1}


def test_first_stage_exits_at_once_and_is_not_repeated_for_a_slow_part() -> None:
    with Simulation(seed=1) as sim:
        client = start(sim, Plain, first=2, second=2)
        results = client.map([12.0, 13.0], ["first.split", "second.sleep"], returns=float)
        sim.at(sim.now + 0.5, lambda: sim.drain("first[0]"))
        sim.at(sim.now + 1.5, lambda: RUNS.update([("is up", sim.instance("first[0]").is_up)]))
        assert sorted(results) == [0, 0, 12, 13]
    assert RUNS["split", 12] == RUNS["split", 13] == RUNS["is up", False] == 1


def test_retry_does_not_repeat_a_first_stage_that_has_exited() -> None:
    with Simulation(seed=1) as sim:
        client = start(sim, Plain, first=2, second=2)
        results = client.submit(client.job([1.0, 1.1], ["first.check", "second.recover"], returns=int))
        sim.run(0.2)
        sim.drain("first[0]")
        assert list(results) == [3, 3] and set(RUNS.values()) == {1}


def test_retry_waits_for_its_delay_after_the_first_stage_has_exited() -> None:
    with Simulation(seed=1) as sim:
        client = start(sim, Plain, first=1, second=1)
        results = client.submit(client.job([12.0], ["first.check", "second.throttled"], returns=float))
        sim.run(0.2)
        sim.drain("first[0]")
        sim.run(0.7)
        sim.restart("first[0]")
        [waited_s] = results
        assert waited_s >= 12 and RUNS["check", 12] == 1


@pytest.mark.parametrize("drain_after_s", [0.0, 3.0])
@pytest.mark.parametrize(("delay_s", "first_stage_runs"), [(12.0, 1), (60.0, 2)])
def test_retry_is_resent_only_if_its_delay_outlasts_the_drain(
    delay_s: float, first_stage_runs: int, drain_after_s: float
) -> None:
    with Simulation(seed=1) as sim:
        client = start(sim, Plain, first=1, second=2)
        sim.drain("second[1]")
        sim.run(1)
        results = client.submit(client.job([delay_s], ["first.check", "second.throttled"], returns=float))
        sim.run(0.2)
        sim.drain("first[0]")
        sim.run(0.7)
        sim.restart("first[0]")
        sim.restart("second[1]")
        sim.run(drain_after_s)
        sim.drain("second[0]")
        sim.run(15)
        assert len(STOPPED_AT) == 3 and RUNS["check", delay_s] == first_stage_runs
        assert len(list(results)) == 1


def test_leader_hands_over_at_once_and_collects_the_results_of_its_workers() -> None:
    with Simulation(seed=1) as sim:
        client = start(sim, Parallel, pool=4)
        leader, began = leader_of(sim, "pool", 4), sim.now
        slow = client.submit(client.job([8.0], "pool.sleep", returns=float))
        sim.run(0.2)
        sim.drain(leader)
        assert client.call("pool.check", 1, returns=float) == 1 and sim.now < began + 1.5
        sim.run(1)
        assert len(STOPPED_AT) == 1 and sim.instance(leader).is_up
        assert list(slow) == [8] and RUNS["sleep", 8] == 1
        sim.run(1)
        assert len(STOPPED_AT) == 1 and not sim.instance(leader).is_up


def test_leader_returns_a_message_that_outlasts_its_drain() -> None:
    with Simulation(seed=1) as sim:
        client = start(sim, Parallel, pool=3)
        leader, began = leader_of(sim, "pool", 3), sim.now
        slow = client.submit(client.job([40.0], ["pool.sleep", "pool.check"], returns=float))
        sim.run(0.2)
        sim.drain(leader)
        assert list(slow) == [40] and sim.now < began + 40 + 1 and RUNS["sleep", 40] == 1


@pytest.mark.parametrize("kind", [Plain, Parallel])
@pytest.mark.parametrize(("uses_store", "early_stops"), [(False, 1), (True, 0)])
def test_idle_leader_runs_on_stop_at_once_unless_its_store_is_in_use(kind, uses_store, early_stops) -> None:
    """Either way, it keeps the store for the other instance's function."""

    class Video(kind):
        is_leader = False

        def on_term(self, term: int) -> None:
            self.is_leader = True

        def encode(self, seconds: float) -> int:
            if self.is_leader:
                time.sleep(0.5)
                return 0
            time.sleep(seconds)
            return self.store.increment("encoded")

    with Simulation(seed=1) as sim:
        client = start(sim, Video, video=2)
        if uses_store:
            client.store("video").put("title", b"")
        leader = leader_of(sim, "video", 2)
        [other] = {"video[0]", "video[1]"} - {leader}
        results = client.submit(client.job([8.0] * (2 if kind is Plain else 1), "video.encode", returns=int))
        sim.run(0.2)
        sim.drain(other)
        sim.drain(leader)
        sim.run(2)
        assert len(STOPPED_AT) == early_stops
        assert max(results) == 1
        sim.run(3)
        assert len(STOPPED_AT) == 2
