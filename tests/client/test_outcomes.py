"""`outcomes()` gives one record for each message of a plain job."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from palm import HandlerFailed, MessageFailed, ReduceServer, RegisteredServer, WaitTimeout
from palm.messaging.jobs.job import runner_of
from palm.testing import simulate


class Numbers(RegisteredServer):
    def below(self, n: int) -> Iterator[int]:
        if n % 5 == 4:
            raise ValueError(n)
        yield from range(n % 5)

    def slow_first(self, n: int) -> int:
        time.sleep(5 * (n == 0))
        return n

    def size(self, payload: bytes) -> int:
        return len(payload)


class Total(ReduceServer):
    def add(self, outcome: int, other: int) -> int:
        return outcome + other


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("make", [range, lambda count: list(range(count)), lambda count: iter(range(count))])
def test_each_message_has_one_record_with_its_payload_results_and_error(make, ordered: bool) -> None:
    with simulate(Numbers, name="n", instances=2, seed=1) as sim:
        results = sim.client(window=8).map(make(30), "n.below", returns=int, ordered=ordered)
        outcomes = list(results.outcomes())
    assert [outcome.sequence for outcome in outcomes] == list(range(30)) or not ordered
    assert sorted(
        (outcome.sequence, outcome.payload, outcome.results, type(outcome.error)) for outcome in outcomes
    ) == [(n, n, [], HandlerFailed) if n % 5 == 4 else (n, n, list(range(n % 5)), type(None)) for n in range(30)]
    assert tuple(results.job.ledger) == (30, 24, 6, 0, 0, 0)


def test_async_client_has_outcomes_for_an_async_source() -> None:
    async def payloads():
        for word in ("a", "bcd"):
            yield word

    async def main():
        return [outcome async for outcome in client.map(payloads(), "n.size", ordered=True).outcomes()]

    with simulate(Numbers, name="n") as sim:
        client = sim.async_client()
        assert [(outcome.payload, outcome.results) for outcome in sim.complete(main())] == [
            ("a", [b"1"]),
            ("bcd", [b"3"]),
        ]


def test_payloads_are_known_even_if_their_results_arrived_before_outcomes_was_called() -> None:
    with simulate(Numbers, name="n") as sim:
        results = sim.client().map((b"x" * n for n in range(3)), "n.size", returns=int, errors="skip")
        sim.run(1)
        assert [(outcome.payload, outcome.results) for outcome in results.outcomes()] == [
            (b"", [0]),
            (b"x", [1]),
            (b"xx", [2]),
        ]


def test_job_that_is_read_for_results_keeps_no_payloads() -> None:
    with simulate(Numbers, name="n") as sim:
        results = sim.client().map(iter([b"a", b"b"]), "n.size")
        next(results)
        assert runner_of(results.job).payloads.by_sequence is None
        with pytest.raises(ValueError, match="have not read"):
            results.outcomes()


def test_unread_job_keeps_about_one_window_of_payload_bytes() -> None:
    with simulate(Numbers, name="n") as sim:
        client = sim.client()
        job = client.job((bytes(1000) for _ in range(500)), "n.size")
        runner_of(job).spec.window_bytes = 20_000
        results = client.submit(job)
        sim.run(5)
        assert job.ledger.sent < 60
        assert len(list(results)) == 500


def test_iteration_continues_after_a_timeout() -> None:
    with simulate(Numbers, name="n") as sim:
        outcomes = sim.client().map([0], "n.slow_first", timeout=3).outcomes()
        with pytest.raises(WaitTimeout):
            next(outcomes)
        assert [outcome.results for outcome in outcomes] == [[b"0"]]


def test_result_of_the_wrong_type_is_the_error_of_its_message() -> None:
    with simulate(Numbers, name="n") as sim:
        [outcome] = sim.client().map([b"x"], "n.size", returns=list).outcomes()
    assert isinstance(outcome.error, MessageFailed) and outcome.results == []


def test_reduction_reports_its_failed_messages_and_then_its_result() -> None:
    with simulate(Numbers, name="n") as sim:
        sim.serve(Total, name="total")
        outcomes = list(sim.client(window=4).map(iter(range(10)), ["n.below", "total.add"], returns=int).outcomes())
    assert [(outcome.sequence, outcome.payload, outcome.results) for outcome in outcomes] == [
        (4, 4, []),
        (9, 9, []),
        (None, None, [8]),
    ]
