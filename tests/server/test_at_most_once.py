"""At-most-once jobs when every frame is duplicated, and instances are full, drain or change their leader."""

from __future__ import annotations

import time
from collections import Counter

import pytest

import palm
from palm import ButterflyServer, RegisteredServer
from palm.sim.cluster import ServerSpec
from palm.sim.draws import Fixed, LogNormal, Uniform
from palm.sim.network import Ends, Link, Shuffle, Twice
from palm.testing.simulate import Simulation, simulate

MS = 1_000_000


class Plain(RegisteredServer):
    def work(self, message):
        return message


class Naps(RegisteredServer):
    def nap(self, message):
        time.sleep(float(message))
        return message


class Parallel(ButterflyServer):
    def work(self, message):
        return message


def executions(seed: int, *servers: type[RegisteredServer]) -> tuple[Counter[tuple[str, int]], int]:
    """Return how often each server ran each message, and the number of busy rejections."""
    with Simulation(seed=seed) as sim:
        network = sim.cluster.world.network
        route = []
        for number, server in enumerate(servers):
            name = f"s{number}"
            host_names = [f"{name}-{index}" for index in range(3)]
            for host_name in host_names:
                network.add_host(host_name)
            spec = ServerSpec(
                name=name, make=server, machines=host_names, service=Fixed(5 * MS), options={"max_in_flight": 16}
            )
            sim.cluster.add_server(spec)
            route.append(f"{name}.work")
        network.link(Ends.parse("* <-> *"), Link(delay=Uniform(MS, 20 * MS)))
        sim.run(2)
        network.add_rule(Ends.parse("* <-> *"), Twice(1.0))
        sim.at(sim.now + 0.2, lambda: sim.drain("s0[1]"))
        job = sim.client().job([b"%d" % n for n in range(50)], route, at_most_once=True, errors="skip")
        list(sim.client().submit(job))
        assert job.ledger.adds_up
        entries = sim.cluster.recorder.entries
    ran = Counter((e.server, e.sequence) for e in entries if e.kind.value == "handling")
    return ran, sum(e.kind.value == "busy" for e in entries)


@pytest.mark.parametrize("servers", [(Plain,), (Plain, Plain), (Parallel,)], ids=["one", "two", "butterfly"])
def test_nothing_runs_twice(servers: tuple[type[RegisteredServer], ...]) -> None:
    """Instances reject messages, and every rejection is duplicated."""
    turned_away = 0
    for seed in range(4):
        ran, busy = executions(seed, *servers)
        turned_away += busy
        assert [which for which, times in ran.items() if times > 1] == []
    assert turned_away


@pytest.mark.parametrize("away_s", [0, 5])
def test_drain_waits_for_a_client_until_its_lease_expires(away_s: float) -> None:
    """Until then the client may return for its answer, which exists nowhere else."""
    for cut, answer in (("client <-> naps[0]", [b"5"]), ("client <-> *", [])):
        with simulate(Naps, name="naps", seed=1) as sim:
            client = sim.client()
            results = client.submit(client.job([b"5"], "naps.nap", at_most_once=True, errors="skip"))
            sim.run(1)
            sim.drain("naps[0]")
            sim.registry_down(away_s)
            lost = sim.cut(cut)
            sim.run(5 + away_s)
            assert sim.instance("naps[0]").is_up
            sim.run(5)
            assert sim.instance("naps[0]").is_up == bool(answer)
            sim.heal(lost)
            assert list(results) == answer
            sim.run(2)
            assert not sim.instance("naps[0]").is_up


@pytest.mark.parametrize(
    ("seed", "base", "drained", "latency_ms", "nap_s", "after_s"),
    [
        pytest.param(85, RegisteredServer, "front[0]", 2, 0.02, 0.46, id="the-exit-overtakes-the-registry"),
        pytest.param(69, ButterflyServer, "work[0]", 2, 0.002, 0.08, id="an-old-request-for-work-arrives-late"),
        pytest.param(0, RegisteredServer, "work[0]", 2, 0.02, 0.2, id="a-message-overtakes-the-handshake"),
    ],
)
def test_drain_leaves_no_outcome_unknown_when_frames_are_duplicated_and_reordered(
    seed: int, base: type, drained: str, latency_ms: int, nap_s: float, after_s: float
) -> None:
    runs: Counter[bytes] = Counter()

    class Work(base):
        @palm.function(at_most_once=True)
        def once(self, message):
            runs[message] += 1
            time.sleep(0.4 if int(message) % 13 == 5 else nap_s)
            return message

    payloads = [b"%d" % number for number in range(30)]
    with Simulation(seed=seed) as sim:
        sim.serve(Work, name="work", instances=3, service_s=0)
        sim.serve(Plain, name="front", instances=2, service_s=0)
        sim.link("* <-> *", Link(delay=LogNormal(latency_ms * MS // 4, latency_ms * MS * 6)))
        sim.run(1.5)
        for fault in (Twice(0.6), Shuffle(0.3)):
            sim.cluster.world.network.add_rule(Ends.parse("* <-> *"), fault)
        sim.at(sim.now + after_s, lambda: sim.drain(drained))
        assert len(list(sim.client(timeout=100).map(payloads, ["front.work", "work.once"]))) == len(payloads)
    assert runs == Counter(payloads)


@pytest.mark.parametrize("seed", [37, 47])
def test_drain_fails_nothing_when_frames_overtake_the_handshake(seed):
    """An instance discards messages until it has the client's greeting, so the client must hold them back."""
    with simulate(Naps, name="naps", instances=5, seed=seed, service_s=0.0001) as sim:
        client = sim.client()
        sim.run(1)
        sim.inject("shuffle", link="* <-> *", chance="30%", seconds=5)
        sim.when("handling", lambda _: sim.drain("naps[0]"), nth=3)
        job = client.job([b"0.02"] * 40, "naps.nap", at_most_once=True, errors="yield")
        assert list(client.submit(job)) == [b"0.02"] * 40
        sim.run(4)
        assert not sim.instance("naps[0]").is_up


@pytest.mark.parametrize(
    ("base", "drained"),
    [(RegisteredServer, "work[0]"), (RegisteredServer, "front[0]")]
    + [(ButterflyServer, f"work[{number}]") for number in range(3)],
)
def test_drain_waits_for_frames_that_are_slower_than_the_registry(base: type, drained: str) -> None:
    """Peers drop their connections when the instance leaves the registry, so it must not leave too early."""
    runs: Counter[bytes] = Counter()

    class Work(base):
        @palm.function(at_most_once=True)
        def once(self, message):
            runs[message] += 1
            return message

    payloads = [b"%d" % number for number in range(30)]
    with Simulation(seed=1) as sim:
        sim.serve(Work, name="work", instances=3, service_s=0.02)
        sim.serve(Plain, name="front", instances=2, service_s=0)
        sim.run(2)
        client = sim.client(timeout=100)
        client.call(["front.work", "work.once"], b"first")
        for peer in ("client", "front[0]", "front[1]", "work[0]", "work[1]", "work[2]"):
            if peer != drained:
                sim.link(f"{drained} <-> {peer}", Link(delay=Fixed(400 * MS)))
        sim.when("handling", lambda _: sim.drain(drained), nth=10)
        assert len(list(client.map(payloads, ["front.work", "work.once"]))) == len(payloads)
        sim.run(4)
        assert not sim.instance(drained).is_up
    assert runs == Counter([b"first", *payloads])
