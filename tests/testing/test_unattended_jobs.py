"""Simulated jobs whose results are never read: they run to completion, and their outcome can be inspected."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from palm import AsyncClient, PalmError, ReduceServer, RegisteredServer, WaitTimeout
from palm.sim.portal import SimWorld
from palm.testing import Simulation, simulate

WINDOW = 20
COUNT = 6 * WINDOW


class Mill(RegisteredServer):
    ran: list[bytes] = []

    def grind(self, message: bytes) -> bytes:
        self.ran.append(message)
        return message * 2

    def rude(self, message: bytes) -> bytes:
        raise ValueError("full\r\nretry \x1b[2J")

    def odd(self, message: bytes) -> bytes:
        if int(message) % 2:
            raise ValueError(f"{message!r} is odd")
        return message


@pytest.fixture
def sim() -> Iterator[Simulation]:
    Mill.ran.clear()
    with simulate(Mill, name="mill", instances=2, seed=5, service_s=0.005) as sim:
        yield sim


def numbers(count: int = COUNT) -> Iterator[bytes]:
    return (b"%d" % number for number in range(count))


def test_submitted_job_runs_without_a_reader(sim: Simulation) -> None:
    """The job spans several windows."""
    client = sim.client(window=WINDOW)
    job = client.job(numbers(), ["mill.grind"])
    client.submit()
    sim.run(30)
    assert sorted(Mill.ran) == sorted(numbers())
    assert tuple(job.ledger) == (COUNT, COUNT, 0, 0, 0, 0)
    assert not client.connect().node.jobs and not sim.left_open()


def test_closing_the_client_waits_for_unread_jobs() -> None:
    """This happens at the end of the `with` block, even if the results object is still referenced."""
    Mill.ran.clear()
    with simulate(Mill, name="mill", seed=5, service_s=0.001) as sim, sim.client(window=WINDOW) as client:
        results = client.map(numbers(), "mill.grind")
    assert sorted(Mill.ran) == sorted(numbers())
    assert results.job.ledger.delivered == COUNT
    with pytest.raises(PalmError, match="were dropped because nothing was iterating"):
        next(results)


def test_wait_returns_the_ledger(sim: Simulation) -> None:
    """It returns once every message has ended, and the ledger includes failures."""
    client = sim.client(window=WINDOW)
    job = client.job(numbers(), "mill.odd")
    results = client.submit()
    assert tuple(job.wait()) == (COUNT, COUNT // 2, COUNT // 2, 0, 0, 0)
    assert results.job is job


def test_jobs_that_have_ended_are_not_waited_for(sim: Simulation) -> None:
    client = sim.client()
    first, *_ = unread = [client.map(numbers(1), "mill.grind") for _ in range(3)]
    sim.run(1)
    begin = sim.now
    assert first.job.wait().delivered == 1
    client.close()
    assert sim.now - begin < 0.1 and [results.job.ledger.delivered for results in unread] == [1, 1, 1]


def test_wait_times_out_and_the_job_continues(sim: Simulation) -> None:
    """`WaitTimeout` says what the job is waiting for, and a later wait can succeed."""
    client = sim.client(window=WINDOW)
    job = client.job(numbers(), "mill.grind")
    client.submit()
    begin = sim.now
    with pytest.raises(WaitTimeout, match="still running after 0.1 s: .* in flight"):
        job.wait(0.1)
    assert sim.now - begin >= 0.1
    assert job.wait().delivered == COUNT


def test_late_reader_gets_all_results(sim: Simulation) -> None:
    """One window of results is held for as long as the iterator is referenced."""
    results = sim.client(window=WINDOW).map(numbers(), "mill.grind", ordered=True)
    sim.run(30)
    assert 0 < len(Mill.ran) <= 2 * WINDOW, "it was held up by its window"
    assert list(results) == [number * 2 for number in numbers()]


def test_break_cancels_the_job(sim: Simulation) -> None:
    """The remaining messages do not run, and the ledger counts the cancelled ones."""
    client = sim.client(window=WINDOW)
    job = client.job(numbers(), "mill.grind")
    for _ in client.submit():
        break
    sim.run(5)
    ledger = job.ledger
    assert len(Mill.ran) < 2 * WINDOW
    assert ledger.adds_up and ledger.delivered >= 1 and ledger.in_flight == 0
    assert ledger.failed == ledger.cancelled > 0 and "of them cancelled" in str(ledger)
    assert not client.connect().node.jobs and not sim.left_open()


def test_closed_results_iterator_is_exhausted(sim: Simulation) -> None:
    """This holds whether or not iteration had begun."""
    client = sim.client(window=WINDOW)
    for started in (False, True):
        results = client.map(numbers(), "mill.grind")
        if started:
            next(results)
        results.close()
        assert list(results) == []
        sim.run(5)
        assert len(Mill.ran) < 4 * WINDOW and not client.connect().node.jobs


def test_unread_failures_are_logged_at_a_limited_rate(sim: Simulation, caplog: pytest.LogCaptureFixture) -> None:
    """The first is logged in full and the rest as a count. Nothing is logged with `errors="skip"`."""
    client = sim.client(window=WINDOW)
    with caplog.at_level(logging.ERROR, "palm.client"):
        job = client.job(numbers(100), "mill.odd")
        client.submit()
        job.wait()
        first, last = (record.getMessage() for record in caplog.records if record.name == "palm.client")
        assert "is odd" in first and "finished with errors: sent 100  delivered 50  failed 50" in last
        caplog.clear()
        client.map(numbers(100), "mill.odd", errors="skip").job.wait()
        assert "palm.client" not in {record.name for record in caplog.records}


def test_function_error_is_logged_as_one_line(sim: Simulation, caplog: pytest.LogCaptureFixture) -> None:
    """Control characters are escaped."""
    with caplog.at_level(logging.ERROR, "palm.client"):
        client = sim.client()
        client.job([b"x"], ["mill.rude"])
        client.submit()
        sim.run(5)
    first, *_ = (record.getMessage() for record in caplog.records if record.name == "palm.client")
    assert r"raised ValueError: full retry \x1b[2J" in first and "\n" not in first


def test_source_exception_is_raised_or_logged(sim: Simulation, caplog: pytest.LogCaptureFixture) -> None:
    """It is raised to a waiting caller, and otherwise logged with its traceback."""

    def broken() -> Iterator[bytes]:
        yield b"1"
        raise LookupError("no more")

    client = sim.client(window=WINDOW)
    with pytest.raises(LookupError, match="no more"):
        client.map(broken(), "mill.grind").job.wait()
    assert not caplog.messages
    client.map(broken(), "mill.grind")
    sim.run(5)
    assert (
        "LookupError: no more" in caplog.text
        and "the job to mill.grind stopped because its payload iterator raised" in caplog.messages[0]
    )
    assert Mill.ran == [b"1", b"1"]


def test_run_with_unread_jobs_is_deterministic() -> None:
    """The trace does not depend on the garbage collector."""

    def trace() -> str:
        with simulate(Mill, name="mill", instances=2, seed=9, service_s=0.001) as sim:
            client = sim.client(window=10)
            client.map(numbers(60), "mill.odd")
            for _ in client.map(numbers(60), "mill.grind"):
                break
            sim.run(5)
            return sim.trace_hash

    assert trace() == trace()


class Sum(ReduceServer):
    def add(self, one: bytes, other: bytes) -> bytes:
        if one == b"-1" or other == b"-1":
            raise ValueError("below zero")
        return b"%d" % (int(one) + int(other))


@pytest.mark.parametrize("ordered", [False, True])
def test_unread_reduction_runs_to_completion(sim: Simulation, ordered: bool) -> None:
    """The ledger is the same as if the results had been read."""
    sim.serve(Sum, name="sum")
    client = sim.client(window=20)
    payloads = [*numbers(24), b"-1", *numbers(24)]
    taken = client.job(payloads, ["mill.odd", "sum.add"], ordered=ordered, errors="skip")
    [total] = client.submit(taken)
    left = client.job(payloads, ["mill.odd", "sum.add"], ordered=ordered)
    client.submit()
    assert int(total) == 2 * sum(range(0, 24, 2))
    assert left.wait() == taken.ledger and taken.ledger.in_flight == 0


def test_async_client_can_leave_jobs_unread() -> None:
    """Bare `submit`, `await job.wait()` and `aclose` all run the job to completion, deterministically."""

    async def main(client: AsyncClient) -> tuple[int, ...]:
        async with client:
            waited = client.job(numbers(40), "mill.grind")
            client.submit()
            ledger = await waited.wait()
            client.map(numbers(60), "mill.grind")
        return tuple(ledger)

    def run() -> str:
        Mill.ran.clear()
        ledgers: list[tuple[int, ...]] = []
        with simulate(Mill, name="mill", seed=3, service_s=0.001) as sim:
            user = sim.cluster.world.host("user", machine="client")
            client = AsyncClient(world=SimWorld(sim.cluster, "async-client", "client"), window=10)
            user.loop().run(lambda _: main(client), None, lambda task: ledgers.append(task.result()))
            sim.run(30)
            assert ledgers == [(40, 40, 0, 0, 0, 0)] and len(Mill.ran) == 100
            return sim.trace_hash

    assert run() == run()
