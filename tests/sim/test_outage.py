"""Parallel servers with several leaders at a time, as the registry is out of reach for some: what that costs."""

from __future__ import annotations

from collections import Counter

import pytest

from palm import ButterflyServer, FateUnknown, NoSuchServer, ReduceServer, ScatterGatherServer
from palm.lab.planted import planted
from palm.sim.history import EntryKind
from palm.testing import simulate
from palm.testing.simulate import Simulation


class Plain(ButterflyServer):
    def run(self, message):
        return message.upper()


class Halves(ScatterGatherServer):
    def scatter(self, message):
        yield message[:1]
        yield message[1:]

    def run(self, part):
        return part.upper()

    def gather(self, results):
        return b"".join(results)


class Lines(ReduceServer):
    every = 10

    def run(self, one, other):
        return one + b"," + other


MESSAGES = [b"m%d" % n for n in range(600)]


def leader(sim: Simulation) -> str:
    return sim.cluster.leader("server")[0].name


def part(sim: Simulation) -> None:
    """The leader and one worker are on one side; the registry, the other workers and, by now, a new leader on the
    other. The client reaches both sides."""
    here = [leader(sim), next(f"server[{n}]" for n in range(4) if f"server[{n}]" != leader(sim))]
    for place in here:
        sim.cut(f"{place} <-> registry", 15)
        for other in {f"server[{n}]" for n in range(4)} - set(here):
            sim.cut(f"{place} <-> {other}", 15)


def upper_lines() -> list[bytes]:
    return [b",".join(MESSAGES[n : n + 10]) for n in range(0, len(MESSAGES), 10)]


def acts_of_old_leaders(sim: Simulation) -> int:
    """How often somebody acted as a leader after a later one had."""
    latest = count = 0
    for entry in sim.cluster.recorder.entries:
        if entry.kind is EntryKind.LED:
            count += int(entry.detail) < latest
            latest = max(latest, int(entry.detail))
    return count


@pytest.mark.parametrize(
    ("server", "results"),
    [(Plain, [one.upper() for one in MESSAGES]), (Halves, [one.upper() for one in MESSAGES]), (Lines, upper_lines())],
    ids=["butterfly", "scatter-gather", "reduce"],
)
def test_leaders_on_both_sides_of_a_cut_cost_no_message(server: type[object], results: list[bytes]) -> None:
    """Each has its result, once, whoever handed it out."""
    with simulate(server, name="server", instances=4, seed=1, functions=["run"], service_s=0.1) as sim:
        sim.at(4, lambda: part(sim))
        sim.run(2)
        client = sim.client(window=16)
        job = client.job(MESSAGES, "server.run")
        assert sorted(client.submit(job)) == sorted(results) and job.ledger.adds_up
        assert acts_of_old_leaders(sim), "only one led at a time"


def test_leaders_on_both_sides_of_a_cut_run_nothing_twice_that_must_not() -> None:
    """Each message was given to one leader; what the client cannot know of ends as such."""
    with simulate(Plain, name="server", instances=4, seed=1, service_s=0.1) as sim:
        sim.at(4, lambda: part(sim))
        sim.run(2)
        client = sim.client(window=16)
        ends = list(client.submit(client.job(MESSAGES, "server.run", at_most_once=True, errors="yield")))
        ran = Counter(entry.sequence for entry in sim.cluster.recorder.entries if entry.kind is EntryKind.HANDLING)
        assert acts_of_old_leaders(sim), "only one led at a time"
    assert max(ran.values()) == 1
    assert len(ends) == len(MESSAGES) and all(isinstance(end, bytes | FateUnknown) for end in ends)


def test_a_job_on_a_known_route_begins_and_ends_without_a_registry() -> None:
    """Long after the leader's lease may have ended."""
    with simulate(Plain, name="server", instances=4, seed=1, service_s=0.01) as sim:
        client = sim.client(timeout=60)
        assert client.call("server.run", b"a") == b"A"
        sim.registry_down(seconds=60)
        sim.run(30)
        assert sorted(client.map(MESSAGES, "server.run")) == sorted(one.upper() for one in MESSAGES)
        assert sim.now < 40


def test_a_route_that_nobody_has_used_waits_for_the_registry() -> None:
    """The client knows both servers, but the first one has to ask where the second one listens. Nothing is lost."""
    with simulate(Plain, name="server", seed=1) as sim:
        sim.serve(Plain, name="next")
        client = sim.client(timeout=60)
        assert client.call("server.run", b"a") == client.call("next.run", b"a") == b"A"
        sim.registry_down(seconds=8)
        assert list(client.map([b"a", b"b"], ["server.run", "next.run"], ordered=True)) == [b"A", b"B"]
        assert sim.now < 12


def test_a_caller_waits_no_longer_for_a_lost_server_as_the_registry_is_away_too() -> None:
    """The error would name the servers that there are; it does without them."""
    with simulate(Plain, name="server", seed=1) as sim:
        client = sim.client()
        assert client.call("server.run", b"a") == b"A"
        sim.crash("server[0]")
        sim.run(20)
        sim.registry_down(seconds=60)
        for timeout in (3, 12):
            began = sim.now
            with pytest.raises(NoSuchServer, match=f"server after {timeout} s; the registry has not answered"):
                client.call("server.run", b"b", timeout=timeout)
            assert sim.now - began < timeout + 2.5


def leaders_before_and_after_a_loss(seed: int) -> tuple[str, str]:
    """The registry is away for a while, and has no lease any more when it is back."""
    with simulate(Plain, name="server", instances=4, seed=seed) as sim:
        sim.run(4)
        registry, before = sim.cluster.registry, leader(sim)
        sim.registry_down(seconds=10)
        sim.run(10.01)
        for lease in registry.etcd.leases(registry.kernel.now).ids:
            registry.expire(lease)
        sim.run(12)
        return before, leader(sim)


def test_the_old_leader_leads_again_when_the_registry_has_lost_its_leases() -> None:
    """The others wait for it: nobody has told it yet that it leads no more."""
    assert all(before == after for before, after in map(leaders_before_and_after_a_loss, range(4)))


def test_without_waiting_for_the_old_leader_another_one_leads_beside_it() -> None:
    """So that line is needed."""
    with planted("no-room-for-the-old-leader"):
        assert any(before != after for before, after in map(leaders_before_and_after_a_loss, range(4)))


@pytest.mark.parametrize("instances", [1, 3])
def test_a_leader_that_slept_in_an_outage_leads_again(instances: int) -> None:
    """Nobody can be elected in its place, and its workers still work for it."""
    with simulate(Plain, name="server", instances=instances, functions=["run"], seed=3, service_s=0.01) as sim:
        client = sim.client(timeout=20)
        assert client.call("server.run", b"before") == b"BEFORE"
        sim.registry_down(60)
        sim.run(2)
        sim.freeze(leader(sim), 10)
        sim.run(12)
        assert sorted(client.map([b"a", b"b"], "server.run")) == [b"A", b"B"]
        assert sim.now < 30
