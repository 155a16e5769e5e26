"""Connections follow the load: subsets of large servers, and no connections or extra timers at rest."""

from __future__ import annotations

import asyncio
import time
from collections import Counter

import pytest

import palm
from palm import ButterflyServer, RegisteredServer, SinkServer
from palm.core.peers.subset import MIN_SUBSET
from palm.testing import Simulation
from tests.support.examples import seeds

LAYOUTS = pytest.mark.parametrize("route", [["work.nap"], ["front.on", "work.nap"]], ids=["first", "later"])


def serve(sim, instances, *, fronts=1, base=RegisteredServer):
    """Start the servers `front` and `work`. The functions of `work` return the number of their instance."""
    numbers = iter(range(-1, 10_000))  # `serve` makes one object to inspect it

    class Work(base):
        def __init__(self):
            self.number = b"%d" % next(numbers)

        def nap(self, message):
            time.sleep(float(message))
            return self.number

        @palm.function(at_most_once=True)
        def once(self, message):
            return self.number

        async def wait(self, message):
            await asyncio.sleep(float(message))
            return self.number

    class Front(RegisteredServer):
        def on(self, message):
            return message

    sim.serve(Work, name="work", instances=instances, service_s=0)
    sim.serve(Front, name="front", instances=fronts, service_s=0)
    sim.run(1)


def connections(sim):
    return sim.cluster.world.fabric.connections


def timed(sim, action):
    begin = sim.now
    action()
    return sim.now - begin


@LAYOUTS
@pytest.mark.parametrize("instances", [1, 12])
def test_connections_close_at_rest_and_reopen_for_the_next_call(route, instances):
    with Simulation(seed=1) as sim:
        serve(sim, instances)
        client = sim.client()
        for _ in range(2):
            assert timed(sim, lambda: client.call(route, b"0")) < 0.05
            assert 0 < connections(sim) <= 1 + len(route) * MIN_SUBSET
            sim.run(25)
            assert connections(sim) == 0


@pytest.mark.parametrize("seed", seeds(4))
def test_first_call_into_a_large_second_stage_does_not_wait_for_a_heartbeat(seed):
    with Simulation(seed=seed) as sim:
        serve(sim, 8)
        client = sim.client()
        assert timed(sim, lambda: client.call(["front.on", "work.nap"], b"0")) < 0.05


def test_job_that_waits_for_its_source_holds_no_connections():
    def source():
        yield b"0"
        time.sleep(60)
        yield b"0"

    with Simulation(seed=1) as sim:
        serve(sim, 2)
        results = iter(sim.client().map(source(), ["front.on", "work.nap"]))
        next(results)
        sim.run(30)
        assert connections(sim) == 0
        assert len(list(results)) == 1


@pytest.mark.parametrize("base", [RegisteredServer, ButterflyServer, SinkServer])
def test_long_call_keeps_its_connections_at_every_stage(base):
    with Simulation(seed=1) as sim:
        serve(sim, MIN_SUBSET + 1, fronts=MIN_SUBSET + 1, base=base)
        client = sim.client()
        assert 40 < timed(sim, lambda: client.call(["front.on", "work.nap"], b"40", timeout=60)) < 40.1


def test_client_of_a_parallel_server_connects_to_few_workers():
    with Simulation(seed=1) as sim:
        serve(sim, 8, base=ButterflyServer)
        client, at_rest = sim.client(), connections(sim)
        client.call("work.nap", b"0")
        sim.run(1)
        assert connections(sim) - at_rest <= MIN_SUBSET + 2
        sim.run(15)
        assert connections(sim) == at_rest


@LAYOUTS
def test_sequential_calls_give_every_instance_its_share_over_few_connections(route):
    with Simulation(seed=1) as sim:
        serve(sim, 12)
        client, counts, peak = sim.client(), Counter(), 0
        for _ in range(192):
            counts[client.call(route, b"0.2")] += 1
            peak = max(peak, connections(sim))
        assert len(counts) == 12 and min(counts.values()) >= 8 and max(counts.values()) <= 24
        assert peak <= (2 * MIN_SUBSET if len(route) == 1 else 18)


def test_new_instance_gets_its_share_of_sequential_calls():
    with Simulation(seed=1) as sim:
        serve(sim, 7)
        client = sim.client()
        client.call("work.nap", b"0")
        sim.scale("work", 8)
        sim.run(1)
        assert 8 <= Counter(client.call("work.nap", b"0") for _ in range(128))[b"7"] <= 24


def test_calls_that_each_find_the_connections_closed_still_rotate():
    with Simulation(seed=1) as sim:
        serve(sim, 6)
        client, seen = sim.client(), set()
        for _ in range(12):
            seen.add(client.call("work.nap", b"0"))
            sim.run(12)
        assert len(seen) == 6


def test_clients_start_at_evenly_spread_instances():
    with Simulation(seed=1) as sim:
        serve(sim, 12)
        counts = Counter()
        for client in [sim.client() for _ in range(24)]:
            counts.update(client.call("work.nap", b"0") for _ in range(6))
        assert len(counts) == 12 and max(counts.values()) <= 2 * 12


@LAYOUTS
@pytest.mark.parametrize("function", ["nap", "wait"])
def test_burst_spreads_over_all_instances_and_the_subset_shrinks_afterwards(route, function):
    route = [*route[:-1], f"work.{function}"]
    with Simulation(seed=1) as sim:
        serve(sim, 12)
        client, begin = sim.client(), sim.now
        client.call(route, b"0")
        assert len(set(client.map([b"1"] * 12, route))) == 12
        assert sim.now - begin < 1.3
        for _ in range(12):
            client.call(route, b"1")
        assert connections(sim) <= 1 + len(route) * (MIN_SUBSET + 2)


@LAYOUTS
def test_short_call_finds_the_only_instance_that_is_not_blocked(route):
    with Simulation(seed=1) as sim:
        serve(sim, 8)
        hog = sim.client()
        blocking = hog.submit(hog.job([b"6"] * 7, "work.nap"))
        sim.run(2)
        for client in [sim.client() for _ in range(3)]:
            assert timed(sim, lambda: client.call(route, b"0.02")) < 0.7  # noqa: B023  # called at once
        blocking.job.cancel()


@pytest.mark.parametrize("route", [["work.once"], ["front.on", "work.once"]], ids=["first", "later"])
@pytest.mark.parametrize("instances", [3, 8])
@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_instances_that_failed_while_disconnected_get_no_message(route, instances, fault):
    """The failed instances are still registered, and an at-most-once message sent to one could be lost."""
    with Simulation(seed=1) as sim:
        serve(sim, instances)
        client = sim.client()
        client.call(route, b"0")
        sim.run(25)
        assert connections(sim) == 0
        for number in range(1, instances):
            sim.crash(f"work[{number}]") if fault == "crash" else sim.freeze(f"work[{number}]", 30)
        begin = sim.now
        assert {client.call(route, b"0") for _ in range(20)} == {b"0"}
        assert sim.now - begin < (0.15 if instances <= MIN_SUBSET else 0.5)


def test_crash_of_a_later_stage_outside_the_clients_subset_is_noticed_at_once():
    with Simulation(seed=1) as sim:
        serve(sim, 8, fronts=8)
        client = sim.client()
        job = client.job([b"13"] * 4, ["front.on", "work.nap"])
        results, begin = client.submit(job), sim.now
        sim.run(12)  # idle connections close after 10 s
        for number in range(4):
            sim.crash(f"work[{number}]")
        assert len(list(results)) == 4
        assert sim.now - begin < 12 + 13 + 0.5


def renewal_intervals(sim, registrations, action=lambda: None):
    """Return the time between the lease renewals of each registration, while `action` runs twice a second."""
    expiries = [set() for _ in registrations]
    for _ in range(20):
        action()
        sim.run(0.5)
        for times, registration in zip(expiries, registrations, strict=True):
            times.add(registration.valid_until)
    return [round((max(times) - min(times)) / (len(times) - 1) / 1e9, 1) for times in expiries]


def test_only_idle_processes_renew_their_leases_less_often():
    with Simulation(seed=1) as sim:
        serve(sim, 2)
        client = sim.client()
        client.call("work.nap", b"0")
        servings = [sim.instance(f"work[{number}]").serving for number in range(2)]
        follower, leader = sorted(servings, key=lambda serving: serving.election.is_leader)
        registrations = [client.connect().registration, follower.registration, leader.registration]
        sim.run(25)
        assert renewal_intervals(sim, registrations) == [2.5, 2.5, 1.5]
        client.call("work.nap", b"0")
        sim.run(2.5)
        assert renewal_intervals(sim, registrations, lambda: client.call("work.nap", b"0")) == [1.5, 1.5, 1.5]
        sim.run(25)
        client.submit(client.job([b"0"], "missing.nap"))
        sim.run(8)
        assert renewal_intervals(sim, registrations[:1]) == [1.5]


@pytest.mark.parametrize("member", range(3))
@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_idle_processes_survive_an_etcd_member_and_notice_changed_instances(fault, member):
    with Simulation(seed=member, registry={"members": 3}) as sim:
        serve(sim, 2)
        client = sim.client()
        client.call("work.nap", b"0")
        engine = client.connect()
        sim.run(25)
        sim.inject(fault, seconds=60 if fault == "freeze" else None, who=f"registry[{member}]")
        sim.run(10)
        assert engine.registration.is_idle and engine.registration.registrations == 1
        assert [sim.instance(f"work[{number}]").serving.registration.registrations for number in range(2)] == [1, 1]
        sim.scale("work", 3)
        sim.run(2)
        assert engine.instances_of("work") == 3
        sim.crash("work[1]")
        sim.run(6)
        assert engine.instances_of("work") == 2 and connections(sim) == 0
