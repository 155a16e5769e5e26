"""Work that has arrived is done: a generator that blocks, and what `palm why` says about a job that is held up."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from palm import JobChanged, NoSuchFunction, RegisteredServer
from palm.testing import simulate


class Work(RegisteredServer):
    def same(self, row: dict) -> dict:
        return row


class Times:
    """A sink that takes `write_s` for each write, and records when it began."""

    def __init__(self, write_s: float = 0) -> None:
        self.write_s, self.seconds = write_s, []

    def write(self, output) -> None:
        self.seconds += [time.monotonic()] * len(output)
        time.sleep(self.write_s)


def burst_and_pause():
    yield from ({"n": n} for n in range(3))
    time.sleep(60)


def test_items_are_processed_while_their_generator_waits():
    with simulate(Work, name="work") as sim:
        sim.client().run("job", burst_and_pause(), "work.same", into=(sink := Times()))
        assert len(sink.seconds) == 3 and time.monotonic() - max(sink.seconds) > 59


def test_generator_may_change_an_item_after_it_has_yielded_it():
    def rows():
        row = {}
        for row["n"] in range(3):
            yield row

    with simulate(Work, name="work") as sim:
        run = sim.client().run("job", rows(), "work.same", returns=dict)
        assert [outcome.results for outcome in run.outcomes()] == [[{"n": n}] for n in range(3)]


def test_generator_is_skipped_read_and_closed_on_one_thread():
    class Failing:
        def write(self, output) -> None:
            if error is OSError:
                raise OSError("full")

    def endless(first: int):
        threads.append(own := [])
        try:
            for n in range(first, 10**9):
                own.append(threading.get_ident())
                time.sleep(0.5)
                yield {"n": n}
        finally:
            own.append(("closed", threading.get_ident()))

    class Unwrapped:
        """Keeps the simulator from wrapping the generator for restarts."""

        def __init__(self, generator) -> None:
            self.generator = generator

        def __iter__(self):
            return self.generator

    threads = []
    with simulate(Work, name="work") as sim:
        client, generators = sim.client(), [endless(0), endless(0), endless(1)]
        for generator, error in zip(generators, (OSError, OSError, JobChanged), strict=True):
            with pytest.raises(error):
                client.run("job", Unwrapped(generator), "work.same", into=Failing())
        assert [set(own) for own in threads] == [{own[0], ("closed", own[0])} for own in threads] and len(threads) == 3


def test_run_that_fails_to_start_leaves_its_generator_unused():
    with simulate(Work, name="work") as sim:
        client, rows = sim.client(), ({"n": n} for n in range(3))
        with pytest.raises(NoSuchFunction):
            client.run("job", rows, "work.sane")
        assert client.run("job", rows, "work.same").ledger.delivered == 3


@pytest.mark.parametrize(
    ("holdup", "text"), [("source", "its source has not"), ("sink", "for a sink"), ("journal", "for its journal")]
)
def test_why_blames_the_source_only_if_the_job_holds_nothing(holdup, text):
    def rows():
        yield {"n": 0}
        time.sleep(3)
        yield {"n": 1}
        time.sleep(60)

    async def main():
        job = asyncio.ensure_future(client.run("job", rows(), "work.same", into=Times(30 * (holdup == "sink"))))
        await asyncio.sleep(1)
        if holdup == "journal":
            sim.journal_down(25)
        await asyncio.sleep(15)
        [running] = await client.running_jobs()
        await job
        return running.explanation

    with simulate(Work, name="work") as sim:
        client = sim.async_client()
        assert text in sim.complete(main())
