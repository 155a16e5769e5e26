"""Parallel servers that have several leaders at once, because some instances cannot reach the registry."""

from __future__ import annotations

from collections import Counter

import pytest

from palm import ButterflyServer, FateUnknown, NoSuchServer, PalmError, ReduceServer, ScatterGatherServer, WaitTimeout
from palm.sim.history import EntryKind
from palm.testing import simulate
from palm.testing.simulate import Simulation
from palm.wire.etcd import LeaseLeasesRequest
from tests.support.planted import planted


class Plain(ButterflyServer):
    def run(self, message):
        return message.upper()


class Halves(ScatterGatherServer):
    def scatter(self, message):
        yield message[:1]
        yield message[1:]

    def run(self, partition):
        return partition.upper()

    def gather(self, results):
        return b"".join(results)


class Lines(ReduceServer):
    every = 10

    def run(self, one, other):
        return one + b"," + other


MESSAGES = [b"m%d" % n for n in range(50)]


def leader(sim: Simulation) -> str:
    return sim.cluster.leader("server")[0].name


def partition(sim: Simulation) -> None:
    """Partition the leader and one worker from the registry and the other workers, which elect a new leader.

    The client reaches both sides.
    """
    minority = [leader(sim), next(f"server[{n}]" for n in range(4) if f"server[{n}]" != leader(sim))]
    for name in minority:
        sim.cut(f"{name} <-> registry", 10)
        for other in {f"server[{n}]" for n in range(4)} - set(minority):
            sim.cut(f"{name} <-> {other}", 10)


def upper_lines() -> list[bytes]:
    return [b",".join(MESSAGES[n : n + 10]) for n in range(0, len(MESSAGES), 10)]


def count_stale_leader_actions(sim: Simulation) -> int:
    """Count the actions of a leader after a later leader had acted."""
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
def test_leaders_on_both_sides_of_a_partition_lose_no_message(server: type[object], results: list[bytes]) -> None:
    """Each message gets one result, whichever leader dispatched it."""
    service_s = 0.2 if server is Halves else 0.6  # each message takes several calls there
    with simulate(server, name="server", instances=4, seed=1, functions=["run"], service_s=service_s) as sim:
        sim.at(4, lambda: partition(sim))
        sim.run(2)
        client = sim.client(window=16)
        job = client.job(MESSAGES, "server.run")
        assert sorted(client.submit(job)) == sorted(results) and job.ledger.adds_up
        assert count_stale_leader_actions(sim), "there were never two leaders at once"


def test_leaders_on_both_sides_of_a_partition_respect_at_most_once() -> None:
    """Each message goes to one leader, and ends as `FateUnknown` if the client cannot know its outcome."""
    with simulate(Plain, name="server", instances=4, seed=1, service_s=0.6) as sim:
        sim.at(4, lambda: partition(sim))
        sim.run(2)
        client = sim.client(window=16)
        ends = list(client.submit(client.job(MESSAGES, "server.run", at_most_once=True, errors="yield")))
        ran = Counter(entry.sequence for entry in sim.cluster.recorder.entries if entry.kind is EntryKind.HANDLING)
        assert count_stale_leader_actions(sim), "there were never two leaders at once"
    assert max(ran.values()) == 1
    assert len(ends) == len(MESSAGES) and all(isinstance(end, bytes | FateUnknown) for end in ends)


def test_job_on_a_known_route_runs_without_a_registry() -> None:
    """This holds long after the leader's lease may have expired."""
    with simulate(Plain, name="server", instances=4, seed=1, service_s=0.01) as sim:
        client = sim.client(timeout=60)
        assert client.call("server.run", b"a") == b"A"
        sim.registry_down(seconds=60)
        sim.run(30)
        assert sorted(client.map(MESSAGES, "server.run")) == sorted(payload.upper() for payload in MESSAGES)
        assert sim.now < 40


def test_unused_route_waits_for_the_registry() -> None:
    """The client knows both servers, but the first must look up the second one's address. Nothing is lost."""
    with simulate(Plain, name="server", seed=1) as sim:
        sim.serve(Plain, name="next")
        client = sim.client(timeout=60)
        assert client.call("server.run", b"a") == client.call("next.run", b"a") == b"A"
        sim.registry_down(seconds=8)
        assert list(client.map([b"a", b"b"], ["server.run", "next.run"], ordered=True)) == [b"A", b"B"]
        assert sim.now < 12


def test_missing_server_error_is_not_delayed_by_a_registry_outage() -> None:
    """The error omits its usual list of servers."""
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


@pytest.mark.parametrize("seconds", [0.5, 3, 12])
@pytest.mark.parametrize("limit", ["timeout", "deadline"])
@pytest.mark.parametrize("method", ["call", "stream"])
def test_first_use_in_an_outage_blames_the_registry(method: str, limit: str, seconds: float) -> None:
    with simulate(Plain, name="server", seed=1) as sim:
        client = sim.client()
        client.instances()
        sim.registry_down(seconds=600)
        with pytest.raises(NoSuchServer if limit == "timeout" else PalmError, match="the registry") as caught:
            list(getattr(client, method)("server.run", b"a", **{limit: seconds}))
        assert "no live instance" not in str(caught.value) and "for 2 s" not in str(caught.value)


def test_registry_that_returns_just_after_a_timeout_is_still_blamed() -> None:
    with simulate(Plain, name="server", seed=1) as sim:
        client = sim.client()
        client.instances()
        sim.registry_down(seconds=2.3)
        with pytest.raises(NoSuchServer, match="the registry answered too late"):
            client.call("server.run", b"a", timeout=2.1)


def test_first_task_in_an_outage_names_the_registry() -> None:
    with simulate(Plain, name="server", seed=1) as sim:
        sim.serve(Plain, name="next")
        sim.client().enqueue("other.run", b"")  # the simulator starts dispatchers at the first task
        sim.run(3)
        sim.registry_down(seconds=60)
        with pytest.raises(WaitTimeout, match="cannot reach the registry"):
            sim.client().enqueue(["server.run", "next.run"], b"a").result(timeout=5)


def leaders_before_and_after_a_loss(seed: int) -> tuple[str, str]:
    """Return the leaders before and after an outage in which the registry loses all leases."""
    with simulate(Plain, name="server", instances=4, seed=seed) as sim:
        sim.run(4)
        registry, before = sim.cluster.registry, leader(sim)
        sim.registry_down(seconds=10)
        sim.run(10.01)
        for lease in [one.id for one in registry.etcd.call(LeaseLeasesRequest(), registry.kernel.now).leases]:
            registry.expire(lease)
        sim.run(12)
        return before, leader(sim)


def test_old_leader_leads_again_after_the_registry_loses_its_leases() -> None:
    """The others wait for it, because it has not been told that it no longer leads."""
    assert all(before == after for before, after in map(leaders_before_and_after_a_loss, range(4)))


def test_without_waiting_for_the_old_leader_a_second_one_is_elected() -> None:
    """This planted bug shows that the previous test can fail."""
    with planted("no-room-for-the-old-leader"):
        assert any(before != after for before, after in map(leaders_before_and_after_a_loss, range(4)))


@pytest.mark.parametrize("instances", [1, 3])
def test_leader_that_was_frozen_during_an_outage_leads_again(instances: int) -> None:
    """No replacement can be elected, and its workers still follow it."""
    with simulate(Plain, name="server", instances=instances, functions=["run"], seed=3, service_s=0.01) as sim:
        client = sim.client(timeout=20)
        assert client.call("server.run", b"before") == b"BEFORE"
        sim.registry_down(60)
        sim.run(2)
        sim.freeze(leader(sim), 10)
        sim.run(12)
        assert sorted(client.map([b"a", b"b"], "server.run")) == [b"A", b"B"]
        assert sim.now < 30
