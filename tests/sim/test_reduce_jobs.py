"""Simulated jobs with reductions under cancellation, deadlines, poison messages and a small window."""

from __future__ import annotations

import asyncio
import os

import pytest

import palm
from palm import DeadLettered, DeadlineExpired, HandlerFailed, JobCancelled, ReduceServer, RegisteredServer
from palm.core.client import reduction
from palm.core.client.node import ClientNode
from palm.errors import BadRequest
from palm.testing.simulate import simulate


class Join(ReduceServer):
    def both(self, one, other):
        if b"die" in (one, other):
            os._exit(1)
        return one + other

    def key(self, payload):
        return payload[:1]


class Apart(Join):
    @palm.function(process=True)
    def both(self, one, other):
        return super().both(one, other)


class Hinted(ReduceServer):
    @palm.function(process=True)
    def add(self, one: int, other: int) -> int:
        return one + other


class Sum(ReduceServer):
    every = 100

    def add(self, one, other):
        return b"%d" % (int(one) + int(other))


class Wrong(ReduceServer):
    async def slow(self, one, other):
        return one


class Only(ReduceServer):
    def three(self, one, other, third):
        return one


class Never(Sum):
    every = 0


class Once(Sum):
    @palm.function(at_most_once=True)
    def add(self, one, other):
        return one


class Late(RegisteredServer):
    def twice(self, payload):
        yield payload
        yield payload

    async def pass_on(self, payload):
        if payload == b"x2":
            await asyncio.sleep(10)
        return payload


def test_long_job_holds_little_at_its_client() -> None:
    """With 10,000 messages and a window of 64, neither payloads nor tables accumulate."""
    most = 0
    with simulate(Sum, name="sum", instances=2, seed=1) as sim:
        client = sim.client(timeout=60)
        job = client.job([b"%d" % number for number in range(10_000)], ["sum.add"], window=64)
        results = []
        for result in client.submit(job):
            results.append(result)
            node = client.connect().node
            assert isinstance(node, ClientNode)
            rows = [one for one in node.jobs.values() if one.phase is not None]
            most = max(
                [most, *(len(one.open_messages) + one.phase.reduction.held for one in rows if one.phase is not None)]
            )
    assert results == [b"%d" % sum(range(start, start + 100)) for start in range(0, 10_000, 100)]
    assert most <= 2 * 64 and job.ledger.delivered == 10_000 and job.emitted == 100


def test_cancelled_reduction_ends_and_its_ledger_adds_up() -> None:
    """Absorbed messages fail with the rest, and the servers forget the job."""
    with simulate(Join, name="join", instances=2, seed=1, service_s=0.01) as sim:
        client = sim.client(timeout=60)
        job = client.job([b"x"] * 1000, ["join.both"], window=50, errors="yield")
        results = client.submit(job)
        sim.at(2.0, job.cancel)
        errors = list(results)
        assert errors and all(isinstance(error, JobCancelled) for error in errors)
        assert (
            job.ledger.adds_up
            and job.ledger.cancelled == job.ledger.failed == job.ledger.sent > 100
            and not job.ledger.delivered
        )
        sim.run(5)
        assert sim.left_open() == []


def test_expired_message_is_left_out_of_the_result() -> None:
    with simulate(Late, name="late", instances=1, seed=1) as sim:
        sim.serve(Join, name="join", instances=1)
        client = sim.client(timeout=60)
        job = client.job([b"x0", b"x1", b"x2", b"x3"], ["late.pass_on", "join.both"], deadline=3, errors="yield")
        error, result = client.submit(job)
        assert isinstance(error, DeadlineExpired) and error.sequence == 2 and result == b"x0x1x3"
        assert tuple(job.ledger) == (4, 3, 0, 1, 0, 0)


def test_all_results_of_an_earlier_stage_are_reduced() -> None:
    """They count as one message."""
    with simulate(Late, name="late", seed=1) as sim:
        sim.serve(Join, name="join", instances=2)
        client = sim.client(timeout=60)
        job = client.job([b"x0", b"x1"], ["late.twice", "join.both"])
        assert list(client.submit(job)) == [b"x0x0x1x1"] and job.ledger.delivered == 2


def test_group_that_kills_its_reducers_is_dead_lettered() -> None:
    """After three crashes, every message that was folded together with the poison becomes a dead letter."""
    with simulate(Join, name="join", instances=6, seed=2, service_s=0.01) as sim:
        client = sim.client(timeout=300)
        job = client.job([b"a"] * 5 + [b"die", b"d"] + [b"b"] * 5, ["join.both"], errors="yield")
        [error] = client.submit(job)
        assert isinstance(error, DeadLettered) and "3 instances of" in str(error)
        assert tuple(job.ledger) == (12, 0, 0, 0, 12, 0)


def test_reduction_in_child_processes_loses_only_the_poison_message() -> None:
    """An instance also dies during the job. The two messages of key "d" reach one worker, so they meet in one fold."""
    with simulate(Apart, name="join", instances=3, seed=3, service_s=0.001) as sim:
        client = sim.client(timeout=300)
        messages = [b"a%d;" % number for number in range(600)]
        job = client.job([*messages, b"die", b"d"], ["join.both"], errors="yield")
        sim.at(0.5, lambda: sim.crash("join[1]"))
        results = list(client.submit(job))
        [error] = [one for one in results if isinstance(one, Exception)]
        assert sorted(one for one in results if isinstance(one, bytes)) == [b"".join(messages), b"die"]
        assert isinstance(error, DeadLettered) and error.sequence == 601
        assert tuple(job.ledger) == (602, 601, 0, 0, 1, 0)


def test_oversized_result_error_names_its_function(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds although the client detects the problem."""
    monkeypatch.setattr(reduction, "ROUND_BYTES", 100)
    with simulate(Join, name="join", instances=2, seed=1, service_s=0.01) as sim:
        [error] = sim.client().map([b"x"] * 200, "join.both", errors="yield")
    assert isinstance(error, HandlerFailed) and "join.both raised PayloadTooLarge: the result of" in str(error)


def test_invalid_reducer_class_is_rejected() -> None:
    """The error names the problem and the fix."""
    for make, said in (
        (Wrong, "is async: a reduction runs synchronously"),
        (Only, r"def three\(self, a, b\)"),
        (Never, "every = 0"),
        (Once, "'add' of Once has options"),
        (Hinted, "process=True and type hints"),
    ):
        with pytest.raises(BadRequest, match=said):
            with simulate(make, name="wrong"):
                pass


def test_table_over_the_server_limit_fails_with_advice() -> None:
    """The table has many small keys or a single long one. Keys may be text."""

    class Keys(Sum):
        every, max_payload_bytes = None, 2_000

        def key(self, payload):
            return payload.decode()

    with simulate(Keys, name="keys", seed=1) as sim:
        assert sorted(sim.client().map([b"1", b"2", b"1"], "keys.add")) == [b"2", b"2"]
        for payloads in ([b"%d" % number for number in range(300)], [b"1" * 1200]):
            [error] = sim.client().map(payloads, "keys.add", errors="yield")
            assert isinstance(error, HandlerFailed) and "over the limits of 2000" in str(error)
