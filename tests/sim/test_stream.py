"""`client.stream` delivers a message's results while its function is still running, even under faults."""

from __future__ import annotations

import asyncio
import time

import pytest

import palm
from palm import ButterflyServer, Client, HandlerFailed, MessageFailed, ReduceServer, RegisteredServer, SinkServer
from palm.core.route import RouteText
from palm.testing import Simulation, simulate

WORDS = [b"a", b"boat", b"in", b"the", b"harbour"]
BETWEEN_S = 0.2
SOON_S = 0.1
"""Results are sent every 50 ms."""


class Teller(RegisteredServer):
    ran: list[str] = []
    cancelled: list[int] = []

    def tell(self, message):
        for place, word in enumerate(WORDS):
            if self.message.cancelled:
                self.cancelled.append(place)
                return
            yield word
            time.sleep(BETWEEN_S)

    async def tell_async(self, message):
        for word in WORDS:
            yield word
            await asyncio.sleep(BETWEEN_S)

    @palm.function(concurrency=2)
    def tell_beside(self, message):
        yield from self.tell(message)

    @palm.function(process=True)
    def tell_apart(self, message):
        yield from self.tell(message)

    def tell_anew(self, message):
        """Yield different words on each execution."""
        self.ran.append("")
        for word in WORDS:
            yield b"%d %s" % (len(self.ran), word)
            time.sleep(BETWEEN_S)

    @palm.function(retries=1)
    def tell_again(self, message):
        """Raise in the middle of the first try."""
        for place, word in enumerate(WORDS):
            if place == 3 and self.message.tries == 1:
                raise ValueError("as asked")
            yield word
            time.sleep(BETWEEN_S)

    def tell_and_raise(self, message):
        yield b"a"
        time.sleep(BETWEEN_S)
        raise ValueError("as asked")

    def tell_at_once(self, message):
        for number in range(int(message)):
            yield b"%d" % number

    def tell_much(self, message):
        for size in (10, 100_000, 10):
            yield bytes(size)
            time.sleep(BETWEEN_S)

    def pass_on(self, message):
        return message


class Tellers(ButterflyServer):
    tell = Teller.tell


class Sum(ReduceServer):
    def here(self, one, other):
        return b"%d" % (int(one) + int(other))

    @palm.function(process=True)
    def apart(self, one, other):
        return self.here(one, other)


class Last(SinkServer):
    consume = True
    tell = Teller.tell


def timed(sim: Simulation, client: Client, route: RouteText, payload: bytes = b"") -> list[tuple[bytes, float]]:
    """Return each result with its delay after the first one."""
    came = [(result, sim.now) for result in client.stream(route, payload)]
    return [(result, at - came[0][1]) for result, at in came]


@pytest.mark.parametrize(
    ("kind", "route"),
    [
        (Teller, "teller.tell"),
        (Teller, "teller.tell_async"),
        (Teller, "teller.tell_beside"),
        (Teller, "teller.tell_apart"),
        (Teller, ["teller.pass_on", "teller.tell"]),
        (Tellers, "teller.tell"),
    ],
    ids=["plain", "async", "thread", "process", "second stage", "workers"],
)
def test_results_arrive_while_the_function_runs(kind: type, route: RouteText) -> None:
    """Each arrives on time, wherever the function runs."""
    with simulate(kind, name="teller", instances=2) as sim:
        client = sim.client()
        for _ in range(2):
            came = timed(sim, client, route)
            assert [word for word, _ in came] == WORDS
            for place, (_, after_s) in enumerate(came):
                assert abs(after_s - place * BETWEEN_S) <= SOON_S


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("route", ["teller.tell", "teller.tell_apart"])
def test_no_result_is_duplicated_when_another_instance_reruns_the_message(route: str, seed: int) -> None:
    """The first instance dies after its third result."""
    with simulate(Teller, name="teller", instances=2, seed=seed) as sim:
        came = []
        for result in sim.client().stream(route, b""):
            came.append(result)
            if len(came) == 3:
                sim.crash(busy(sim))
        assert came == WORDS


def busy(sim: Simulation) -> str:
    """Return the instance that most recently started a message."""
    return [entry.instance for entry in sim.cluster.recorder.entries if entry.kind.value == "handling"][-1]


def test_rerun_with_different_results_is_an_error() -> None:
    """The caller already has three results that are not part of the answer, and gets none of the new ones."""
    Teller.ran.clear()
    with simulate(Teller, name="teller", instances=2) as sim:
        came = []
        with pytest.raises(MessageFailed, match="its results differ from the"):
            for result in sim.client().stream("teller.tell_anew", b""):
                came.append(result)
                if len(came) == 3:
                    sim.crash(busy(sim))
        assert came == [b"1 a", b"1 boat", b"1 in"]


def test_retried_function_gives_each_result_once() -> None:
    with simulate(Teller, name="teller") as sim:
        assert list(sim.client().stream("teller.tell_again", b"")) == WORDS


def test_lost_results_arrive_with_the_final_answer() -> None:
    """The link is cut for long enough to break the client's connection."""
    with simulate(Teller, name="teller") as sim:
        came = []
        for result in sim.client().stream("teller.tell", b""):
            came.append(result)
            if len(came) == 2:
                sim.cut("client <-> teller[0]", 4)
        assert came == WORDS


def test_error_is_raised_after_earlier_results() -> None:
    with simulate(Teller, name="teller") as sim:
        results = sim.client().stream("teller.tell_and_raise", b"")
        assert next(results) == b"a"
        with pytest.raises(HandlerFailed, match="as asked"):
            next(results)
        assert list(results) == []
        assert (results.job.ledger.sent, results.job.ledger.failed) == (1, 1)


def test_any_number_of_results_is_delivered() -> None:
    """This covers none, one, more than are sent early, and a function that returns its result."""
    with simulate(Teller, name="teller") as sim:
        client = sim.client()
        for count in (0, 1, 20_000):
            results = client.stream("teller.tell_at_once", count, returns=int)
            assert list(results) == list(range(count))
            assert results.job.ledger.delivered == 1
        assert list(client.stream("teller.pass_on", b"x")) == [b"x"]


def test_large_result_and_later_ones_arrive_at_the_end() -> None:
    """This limits their cost on the link."""
    with simulate(Teller, name="teller") as sim:
        came = timed(sim, sim.client(), "teller.tell_much")
        assert [len(result) for result, _ in came] == [10, 100_000, 10]
        assert [after_s > 2 * BETWEEN_S for _, after_s in came] == [False, True, True]


@pytest.mark.parametrize("taken", [0, 2])
def test_dropping_the_results_cancels_the_message(taken: int) -> None:
    """The function sees the cancellation, even before the first result was read."""
    Teller.cancelled.clear()
    with simulate(Teller, name="teller") as sim:
        results = sim.client().stream("teller.tell", b"")
        for _ in range(taken):
            next(results)
        sim.run(0.5)
        del results
        sim.run(2)
        assert len(Teller.cancelled) == 1
        assert sim.left_open() == []


@pytest.mark.parametrize("add", ["here", "apart"])
def test_reduction_gives_its_result_at_the_end(add: str) -> None:
    """Intermediate values are not streamed to the caller."""
    with simulate(Teller, name="teller") as sim:
        sim.serve(Sum, name="sum", instances=2)
        assert list(sim.client().stream(["teller.tell_at_once", f"sum.{add}"], 100, returns=int)) == [4950]


def test_consuming_sink_streams_nothing() -> None:
    with simulate(Last, name="last") as sim:
        assert list(sim.client().stream("last.tell", b"")) == []
