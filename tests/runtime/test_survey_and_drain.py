"""Surveying and draining instances, in the simulator."""

from __future__ import annotations

import time

import pytest

import palm
from palm import ButterflyServer, RegisteredServer
from palm.errors import BadRequest, JobCancelled, NoSuchServer
from palm.testing import simulate


class Naps(RegisteredServer):
    def nap(self, seconds: bytes) -> bytes:
        time.sleep(float(seconds))
        return seconds

    @palm.function(retries=1)
    def nap_again(self, seconds: bytes) -> bytes:
        return self.nap(seconds)

    def knows(self, message: bytes) -> bytes:
        return f"{len(self.messages)} {self.message.deadline_s}".encode()

    def origin(self, message: bytes) -> bytes:
        return f"{self.message.client} {self.message.attempt} {self.message.stage}".encode()


def test_a_function_knows_its_message_and_its_deadline() -> None:
    """It also knows the message's client, stage and attempt."""
    with simulate(Naps, name="naps", seed=1) as sim:
        client = sim.client()
        assert list(client.map([b""], "naps.knows")) == [b"1 None"]
        assert not client.connect()._sinks, "finished jobs are forgotten"
        peer = client.connect().host.transport.peer
        assert client.call(["naps.nap", "naps.origin"], b"0") == f"{peer} 1 1".encode()
        many, left = client.call("naps.knows", b"", deadline=5).split()
        assert many == b"1" and 4.9 < float(left) <= 5


def test_survey_reports_the_state_of_each_instance() -> None:
    """If every instance answers, a survey takes only two heartbeats."""
    with simulate(Naps, name="naps", instances=3, seed=1) as sim:
        client, busy = sim.client(), sim.client()
        sim.run(3)
        began = sim.now
        assert {(one.state, one.rate) for one in client.survey()} == {("idle", 0.0)} and sim.now - began < 1.5
        results = busy.submit(busy.job([b"20"], "naps.nap"))
        sim.run(2)
        [working] = [one for one in client.survey() if one.state != "idle"]
        assert working.state == "busy" and working.detail.startswith("in nap for ")
        quick = busy.submit(busy.job([b"0.1"] * 100, "naps.nap"))
        sim.run(1)
        assert 15 < sum(one.rate or 0 for one in client.survey()) < 21, "two of them, each ten times a second"
        quick.close()
        sim.run(1)
        instances = sim.cluster.instances["naps"]
        sim.cut(f"* <-> {next(one.name for one in instances if one.serving and not one.serving.node.in_flight)}")
        sim.run(3)
        standings = client.survey()
        assert sorted(one.state for one in standings) == ["busy", "idle", "unreachable"]
        [lost] = [one for one in standings if one.state == "unreachable"]
        assert lost.detail.startswith("registered, but silent for ") and lost.rate is None and 2 < lost.silent_s < 8
        sim.freeze(next(one.instance.host for one in standings if one.state == "idle"), 8)
        sim.run(1)
        [frozen] = [one for one in client.survey() if one.state != "busy"]
        assert frozen.state == "unreachable" and 2 < frozen.silent_s < 4, "its last answer is out of date"
        assert list(results) == [b"20"]


def test_a_drained_instance_finishes_its_messages() -> None:
    """One instance or all of a server can be drained, and the others keep running."""
    with simulate(Naps, name="naps", instances=3, seed=1) as sim:
        client, other = sim.client(), sim.client()
        sim.run(3)
        results = client.submit(client.job([b"3"] * 3, "naps.nap"))
        sim.run(1)
        first, *rest = other.instances()
        [going] = other.drain("naps", instance=first.peer, timeout=1)
        assert going.heard and not going.left
        [gone] = other.drain("naps", instance=first.peer)
        assert gone.instance.peer == first.peer and gone.heard and gone.left
        assert list(results) == [b"3"] * 3 and other.instances() == rest
        with pytest.raises(BadRequest, match="no instances of naps begin with 'x'"):
            other.drain("naps", instance="x")
        with pytest.raises(NoSuchServer, match="there are naps"):
            other.drain("nap")
        for number in range(3):
            sim.freeze(f"naps[{number}]", 4)
        assert not any(one.heard or one.left for one in other.drain("naps", timeout=1))
        counters = other.connect().host.transport.counters
        before = counters.frames_sent
        assert all(one.left for one in other.drain("naps")) and other.instances() == []
        assert 4 < counters.frames_sent - before < 60, "a silent instance is asked again twice a second"


def test_an_idle_instance_drains_at_once() -> None:
    """This also holds if the requesting client has just started, as in `palm drain`."""
    with simulate(Naps, name="naps", seed=1) as sim:
        sim.run(3)
        assert sim.client().drain("naps")[0].left and sim.now < 3.5


def test_drain_waits_one_second_for_an_unavailable_registry() -> None:
    """One second is the total for all of its requests to the registry."""
    with simulate(Naps, name="naps", seed=1) as sim:
        sim.run(3)
        sim.registry_down(60)
        sim.drain("naps[0]")
        sim.run(1)
        assert sim.instance("naps[0]").is_up
        sim.run(0.5)
        assert not sim.instance("naps[0]").is_up


def test_unstarted_messages_of_a_cancelled_job_do_not_run() -> None:
    """This includes functions with options, which have queues of their own."""
    with simulate(Naps, name="naps", seed=1) as sim:
        client = sim.client()
        job = client.job([b"1"] * 20, "naps.nap_again", errors="yield")
        results = client.submit(job)
        sim.at(5, job.cancel)
        cancelled = [one for one in results if isinstance(one, JobCancelled)]
        assert job.ledger.cancelled == job.ledger.failed == len(cancelled) > 10
        assert not client.connect()._cancelled, "finished jobs are forgotten"
        sim.run(30)
        [standing] = client.survey()
        assert standing.pong is not None and standing.pong.handled <= 6


@pytest.mark.parametrize("durable", [False, True])
def test_a_store_resumes_from_disk_after_its_last_instance_drains(durable: bool) -> None:
    """Without --db, it is saved at the exit. The next instance waits for nothing."""
    with simulate(Naps, name="naps", seed=1, durable=durable) as sim:
        store = sim.client(timeout=60).store("naps")
        store.set(b"v", "key")
        for _ in range(2):
            sim.drain("naps[0]")
            sim.run(5)
            sim.restart("naps[0]")
            began = sim.now
            assert store.list() == ["key"] and sim.now - began < 5


def test_two_kinds_of_server_cannot_share_a_name() -> None:
    """The second one exits with an error that names the first one's kind."""

    class Shared(ButterflyServer):
        def nap(self, seconds: bytes) -> bytes:
            return seconds

    with simulate(Naps, name="naps", instances=2, seed=1) as sim:
        sim.run(3)
        second = sim.instance("naps[1]")
        sim.cluster.upgrade(second, Shared)
        sim.run(10)
        assert not second.is_up and "'naps' is a RegisteredServer" in str(second.refused)
        assert sim.client().call("naps.nap", b"0") == b"0"
