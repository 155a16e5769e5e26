"""Simulated jobs with reductions under cancellation, deadlines, poison messages and a small window."""

from __future__ import annotations

import asyncio
import json
import os
import time

import pytest

import palm
from palm import DeadLettered, DeadlineExpired, HandlerFailed, JobCancelled, ReduceServer, RegisteredServer, WaitTimeout
from palm.core.client import reduction_merge
from palm.core.client.node import ClientNode
from palm.errors import BadRequest, MessageFailed
from palm.testing.simulate import simulate


class Join(ReduceServer):
    def both(self, one, other):
        if b"die" in (one, other):
            os._exit(1)
        return one + other

    def key(self, payload):
        return payload[:1]


class JoinInChild(Join):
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


def results_of(sim, payloads, route) -> list[bytes]:
    """Run a job with a small window, so that it has many partial results."""
    client = sim.client()
    return list(client.submit(client.job(payloads, route, window=20, ordered=True)))


def test_long_job_holds_little_at_its_client() -> None:
    """With 1,000 messages and a window of 64, neither payloads nor tables accumulate."""
    peak = 0
    with simulate(Sum, name="sum", instances=2, seed=1) as sim:
        client = sim.client(timeout=60)
        job = client.job([b"%d" % number for number in range(1_000)], ["sum.add"], window=64)
        results = []
        for result in client.submit(job):
            results.append(result)
            node = client.connect().node
            assert isinstance(node, ClientNode)
            rows = [job for job in node.jobs.values() if job.phase is not None]
            peak = max(
                [
                    peak,
                    *(
                        len(row.open_messages) + row.phase.reduction.partial_count
                        for row in rows
                        if row.phase is not None
                    ),
                ]
            )
    assert results == [b"%d" % sum(range(start, start + 100)) for start in range(0, 1_000, 100)]
    assert peak <= 2 * 64 and job.ledger.delivered == 1_000 and job.emitted == 10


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


def test_reduction_in_child_processes_dead_letters_only_the_poison_message() -> None:
    """An instance also dies during the job. The three messages of key "d" reach one worker, and meet in one fold."""
    with simulate(JoinInChild, name="join", instances=3, seed=3, service_s=0.001) as sim:
        client = sim.client(timeout=300)
        messages = [b"a%d;" % number for number in range(600)]
        job = client.job([*messages, b"d1", b"die", b"d2"], ["join.both"], errors="yield")
        sim.at(0.5, lambda: sim.crash("join[1]"))
        results = list(client.submit(job))
        [error] = [result for result in results if isinstance(result, Exception)]
        assert [result for result in results if result is not error] == [b"".join(messages), b"d1d2"]
        assert isinstance(error, DeadLettered) and error.sequence == 601
        assert tuple(job.ledger) == (603, 602, 0, 0, 1, 0)


@pytest.mark.parametrize("drain_after_s", [0.002, 0.008, 0.05])
def test_replacing_a_lone_leader_pauses_its_jobs_for_under_a_second(drain_after_s: float) -> None:
    """The old leader connects to the new one as a worker that accepts nothing."""
    with simulate(Join, name="join", instances=1, seed=1) as sim:
        client = sim.client()
        list(client.map([b"a", b"a"], "join.both"))
        sim.scale("join", 2)
        sim.run(drain_after_s)
        sim.drain("join[0]")
        for _ in range(10):
            sim.run(0.05)
            began = sim.now
            assert list(client.map([b"a"] * 10, "join.both")) == [b"a" * 10]
            assert sim.now - began < 1


class Amounts(ReduceServer):
    def add(self, one: dict, other: dict) -> dict:
        return {"amount": one["amount"] + other["amount"]}


@pytest.mark.parametrize("amounts", [[1] * 200 + [None] + [1] * 99, ["7", 1, 1], ["7", 1, "7"], [1, "7", 1, "7", 1]])
def test_error_of_the_function_names_no_message(amounts: list, caplog: pytest.LogCaptureFixture) -> None:
    with simulate(Amounts, name="total", instances=1) as sim:
        records = [json.dumps({"amount": amount}).encode() for amount in amounts]
        [error] = sim.client().map(records, "total.add", returns=dict, errors="yield")
        assert (error.kind, error.sequence) == ("TypeError", None)
    assert "total.add raised TypeError" in caplog.text and "at message" not in caplog.text


@pytest.mark.parametrize("kind", [Join, JoinInChild])
def test_tables_larger_than_a_message_are_merged_by_key(kind: type[Join], monkeypatch: pytest.MonkeyPatch) -> None:
    """One key is larger than a request, some are spread over many tables, and some occur once. A reducer dies."""
    monkeypatch.setattr(reduction_merge, "REQUEST_BYTES", 300)
    messages = [b"%c%d;" % (65 if n % 2 else 66 + n % 50, n) for n in range(400)] + [b"%c" % n for n in range(200, 220)]
    serial: dict[bytes, bytes] = {}
    for message in messages:
        serial[message[:1]] = serial.get(message[:1], b"") + message
    with simulate(kind, name="join", instances=3, seed=1, service_s=0.005) as sim:
        sim.at(0.5, lambda: sim.crash("join[1]"))
        assert results_of(sim, messages, "join.both") == list(serial.values())


def test_reduction_may_exceed_the_frame_limit_over_all_its_keys() -> None:
    class Latest(Join):
        def both(self, one, other):
            return other

    rows = [b"%c%d" % (n % 35, n) + bytes(2 << 20) for n in range(40)]
    with simulate(Latest, name="latest", seed=1) as sim:
        assert list(sim.client().map(rows, "latest.both", ordered=True)) == rows[35:] + rows[5:35]


def test_key_whose_values_do_not_fit_in_a_message_fails_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reduction_merge, "REQUEST_BYTES", 100)
    monkeypatch.setattr(reduction_merge, "PAYLOAD_CEILING_BYTES", 200)
    with simulate(Join, name="join", instances=2, seed=1, service_s=0.01) as sim:
        error, result = sim.client().map([b"x"] * 200 + [b"y"], "join.both", errors="yield", ordered=True)
    assert isinstance(error, HandlerFailed) and result == b"y"
    assert "join.both raised PayloadTooLarge: two partial results for key b'x'" in str(error)


def test_message_with_too_many_bytes_to_reduce_fails_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader sends all results of one message to a worker together."""
    monkeypatch.setattr("palm.core.reduction.folding.PAYLOAD_CEILING_BYTES", 100)
    with simulate(Late, name="late", seed=1) as sim:
        sim.serve(Join, name="join", instances=2)
        error, result = sim.client().map([b"x" * 60, b"y"], ["late.twice", "join.both"], errors="yield")
    assert "one message produced 124 bytes to reduce" in str(error) and result == b"yy"


STALL_TIMEOUT_S = 10


@pytest.fixture
def short_stall_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("palm.messaging.jobs.result_wait.STALL_TIMEOUT_S", STALL_TIMEOUT_S)


def pausing(before: int, after: int):
    yield from [b"1"] * before
    time.sleep(STALL_TIMEOUT_S + 10)
    yield from [b"1"] * after


@pytest.mark.parametrize(
    ("route", "after", "results"),
    [
        (["sum.add"], 50, [b"100"] * 2),
        (["sum.add"], 0, [b"100", b"50"]),
        (["join.both"], 0, [b"1" * 150]),
        (["sum.add", "late.twice", "join.both"], 50, [b"100" * 4]),
    ],
)
@pytest.mark.usefixtures("short_stall_timeout")
def test_quiet_source_does_not_end_a_reduction(route: list[str], after: int, results: list[bytes]) -> None:
    """The source pauses for longer than the stall timeout, while messages are folded at any stage."""
    with simulate(Sum, name="sum", seed=1, service_s=0.005) as sim:
        sim.serve(Join, name="join")
        if "late.twice" in route:
            sim.serve(Late, name="late")
        assert results_of(sim, pausing(150, after), route) == results


@pytest.mark.usefixtures("short_stall_timeout")
def test_reduction_whose_reducer_has_gone_still_times_out() -> None:
    """Only the merge of its partial results is outstanding."""
    with simulate(Join, name="join", instances=1, seed=1) as sim:
        sim.at(10, lambda: sim.crash("join[0]"))
        with pytest.raises(WaitTimeout, match="no live instance of join"):
            results_of(sim, pausing(100, 0), "join.both")
        assert sim.now >= 2 * STALL_TIMEOUT_S + 10


def test_invalid_reducer_class_is_rejected() -> None:
    """The error names the problem and the fix."""
    for make, error_text in (
        (Wrong, "is async: a reduction runs synchronously"),
        (Only, r"def three\(self, a, b\)"),
        (Never, "every = 0"),
        (Once, "'add' of Once has options"),
        (Hinted, "process=True and type hints"),
    ):
        with pytest.raises(BadRequest, match=error_text):
            with simulate(make, name="wrong"):
                pass


def test_server_limit_applies_to_each_key() -> None:
    """The server's payload limit does not apply to the total over all keys. Keys may be text."""

    class Keys(Join):
        max_payload_bytes = 2_000

        def key(self, payload):
            return payload.decode()

    with simulate(Keys, name="keys", seed=1) as sim:
        numbers = [b"%d" % number for number in range(300)]
        assert list(sim.client().map(numbers * 2, "keys.both", ordered=True)) == [number * 2 for number in numbers]
        [error] = sim.client().map([b"1" * 1200] * 2, "keys.both", errors="yield")
        assert isinstance(error, HandlerFailed) and "over the limit of 2000" in str(error)


class Positive(ReduceServer):
    def key(self, number):
        return "odd" if int(number) % 2 else "even"

    def add(self, one, other):
        if (least := min(int(one), int(other))) < 0:
            raise ValueError(f"negative: {least}")
        return b"%d" % (int(one) + int(other))


class PositiveInChild(Positive):
    @palm.function(process=True)
    def add(self, one, other):
        return super().add(one, other)


@pytest.mark.parametrize("server", [Positive, PositiveInChild])
def test_rejected_first_payload_fails_its_key_and_no_other_message(server) -> None:
    with simulate(server, name="positive") as sim:
        results = sim.client().map([-2, 2, 1, 3], "positive.add", returns=int, errors="yield")
        total, error = sorted(results, key=lambda result: isinstance(result, Exception))
    assert total == 4 and "key b'even'" in str(error) and "negative: -2" in str(error)
    assert results.job.ledger.failed == 1 and results.job.ledger.adds_up


class Repeat(RegisteredServer):
    def once(self, payload):
        return payload

    def twice(self, payload):
        yield from (payload, payload)


@pytest.mark.parametrize("reading", ["results", "outcomes", "named job"])
@pytest.mark.parametrize(("after", "copies"), [([], 1), (["repeat.once"], 1), (["repeat.twice"], 2)])
def test_reduced_result_that_does_not_fit_returns_blames_no_message(reading, after, copies):
    """The second result is made from the third and fourth messages, so its own number would name an innocent one."""
    payloads, route = ["1", "1", "x", "x"], ["join.both", *after]
    with simulate(Join, name="join") as sim:
        if after:
            sim.serve(Repeat, name="repeat")
        if reading == "results":
            results = list(sim.client().map(payloads, route, returns=int, errors="yield", ordered=True))
            assert results[:copies] == [11] * copies
            errors = results[copies:]
        elif reading == "outcomes":
            errors = [outcome.error for outcome in sim.client().map(payloads, route, returns=int).outcomes()]
        else:
            errors = [
                outcome.error
                for outcome in sim.client().run("job", payloads, route, returns=int, max_failures=None).outcomes()
            ]
    errors = [error for error in errors if isinstance(error, MessageFailed)]
    assert {error.sequence for error in errors} == {None}
    assert all(str(error).startswith(f"a result from {route[-1]} is not the int") for error in errors)
