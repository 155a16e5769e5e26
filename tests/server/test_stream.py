"""`client.stream` delivers a message's results while its function is still running, even under faults."""

from __future__ import annotations

import asyncio
import random
import time

import pytest

import palm
from palm import ButterflyServer, Client, HandlerFailed, MessageFailed, ReduceServer, RegisteredServer, SinkServer
from palm.core.delivery.parts import MAX_PARTS
from palm.core.route import RouteText
from palm.testing import Simulation, simulate
from tests.support.examples import seeds

WORDS = [b"a", b"boat", b"in", b"the", b"harbour"]
INTERVAL_S = 0.2
MAX_DELAY_S = 0.1
"""A result waits for at most 50 ms."""


class Streamer(RegisteredServer):
    ran: list[str] = []
    cancelled: list[int] = []

    def emit(self, message):
        for index, word in enumerate(WORDS):
            if self.message.cancelled:
                self.cancelled.append(index)
                return
            yield word
            time.sleep(INTERVAL_S)

    async def emit_async(self, message):
        for word in WORDS:
            yield word
            await asyncio.sleep(INTERVAL_S)

    @palm.function(concurrency=2)
    def emit_threaded(self, message):
        yield from self.emit(message)

    @palm.function(process=True)
    def emit_in_child(self, message):
        yield from self.emit(message)

    def emit_varying(self, message):
        """Yield different words on each execution."""
        self.ran.append("")
        for word in WORDS:
            yield b"%d %s" % (len(self.ran), word)
            time.sleep(INTERVAL_S)

    @palm.function(retries=1)
    def emit_with_retry(self, message):
        """Raise in the middle of the first try."""
        for index, word in enumerate(WORDS):
            if index == 3 and self.message.tries == 1:
                raise ValueError("as asked")
            yield word
            time.sleep(INTERVAL_S)

    def emit_at_once(self, message):
        for number in range(int(message)):
            yield b"%d" % number

    def forward(self, message):
        return message


class Streamers(ButterflyServer):
    emit = Streamer.emit


class Sum(ReduceServer):
    def add(self, one, other):
        return b"%d" % (int(one) + int(other))

    @palm.function(process=True)
    def add_in_child(self, one, other):
        return self.add(one, other)


class Last(SinkServer):
    consume = True
    emit = Streamer.emit


def timed(sim: Simulation, client: Client, route: RouteText, payload: bytes = b"") -> list[tuple[bytes, float]]:
    """Return each result with its delay after the first one."""
    received = [(result, sim.now) for result in client.stream(route, payload)]
    return [(result, at - received[0][1]) for result, at in received]


@pytest.mark.parametrize(
    ("kind", "route"),
    [
        (Streamer, "streamer.emit"),
        (Streamer, "streamer.emit_async"),
        (Streamer, "streamer.emit_threaded"),
        (Streamer, "streamer.emit_in_child"),
        (Streamer, ["streamer.forward", "streamer.emit"]),
        (Streamers, "streamer.emit"),
    ],
    ids=["plain", "async", "thread", "process", "second stage", "workers"],
)
def test_results_arrive_while_the_function_runs(kind: type, route: RouteText) -> None:
    """Each arrives on time, wherever the function runs."""
    with simulate(kind, name="streamer", instances=2) as sim:
        client = sim.client()
        for _ in range(2):
            received = timed(sim, client, route)
            assert [word for word, _ in received] == WORDS
            for index, (_, after_s) in enumerate(received):
                assert abs(after_s - index * INTERVAL_S) <= MAX_DELAY_S


@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("route", ["streamer.emit", "streamer.emit_in_child"])
def test_no_result_is_duplicated_when_another_instance_reruns_the_message(route: str, seed: int) -> None:
    """The first instance dies after its third result."""
    with simulate(Streamer, name="streamer", instances=2, seed=seed) as sim:
        received = []
        for result in sim.client().stream(route, b""):
            received.append(result)
            if len(received) == 3:
                sim.crash(busy(sim))
        assert received == WORDS


def busy(sim: Simulation) -> str:
    """Return the instance that most recently started a message."""
    return [entry.instance for entry in sim.cluster.recorder.entries if entry.kind.value == "handling"][-1]


def test_rerun_with_different_results_is_an_error() -> None:
    """The caller already has three results that are not part of the answer, and gets none of the new ones."""
    Streamer.ran.clear()
    with simulate(Streamer, name="streamer", instances=2) as sim:
        received = []
        with pytest.raises(MessageFailed, match="its results differ from the"):
            for result in sim.client().stream("streamer.emit_varying", b""):
                received.append(result)
                if len(received) == 3:
                    sim.crash(busy(sim))
        assert received == [b"1 a", b"1 boat", b"1 in"]


def test_retried_function_gives_each_result_once() -> None:
    with simulate(Streamer, name="streamer") as sim:
        assert list(sim.client().stream("streamer.emit_with_retry", b"")) == WORDS


def test_lost_results_arrive_with_the_final_answer() -> None:
    """The link is cut for long enough to break the client's connection."""
    with simulate(Streamer, name="streamer") as sim:
        received = []
        for result in sim.client().stream("streamer.emit", b""):
            received.append(result)
            if len(received) == 2:
                sim.cut("client <-> streamer[0]", 4)
        assert received == WORDS


class Steps:
    """The payload has one step for each stage: the number of results, and the ending of the path that fails."""

    def plain(self, message):
        steps, path = message.split(b" ")
        step, _, steps = steps.partition(b",")
        count, bad_ending = step.split(b"!")
        for number in range(int(count)):
            yield b"%s %s%d" % (steps, path, number)
        if path.endswith(bad_ending):
            raise ValueError(path.decode())

    async def awaiting(self, message):
        for result in Steps.plain(self, message):
            yield result
            await asyncio.sleep(0.02)

    @palm.function(process=True)
    def child(self, message):
        yield from Steps.plain(self, message)

    @palm.function(concurrency=2, retries=1, backoff=0.01)
    def retried(self, message):
        yield from Steps.plain(self, message)

    @palm.function(batch=4)
    def batched(self, messages):
        return [Steps.plain(self, message) for message in messages]


def read(results) -> list:
    """Return the results, followed by the text of the error if there is one."""
    seen: list = []
    try:
        seen.extend(results)
    except (HandlerFailed, ValueError) as error:
        seen.append(getattr(error, "text", str(error)).removesuffix(" (2 tries)"))
    return seen


@pytest.mark.parametrize("kind", [RegisteredServer, ButterflyServer])
def test_pipeline_streams_what_nested_local_generators_would(kind: type) -> None:
    def local(message: bytes, stages: int):
        for result in Steps().plain(message):
            yield from local(result, stages - 1) if stages > 1 else [result]

    rng = random.Random(1)
    with simulate(type("Stage", (Steps, kind), {"__module__": __name__}), name="stage", instances=3) as sim:
        client = sim.client()
        for _ in range(40):
            route = rng.choices(["plain", "awaiting", "child", "retried", "batched"], k=rng.randint(1, 3))
            steps = [f"{rng.choice([0, 1, 2, 3, 3])}!{rng.choice('p012n')}" for _ in route]
            message = ",".join(steps).encode() + b" p"
            results = client.stream([f"stage.{name}" for name in route], message)
            expected = read(local(message, len(route)))
            assert read(results) == expected and list(results) == [], (route, message)
            assert (results.job.ledger.sent, results.job.ledger.failed) == (1, str in map(type, expected))


class Fork(palm.SourceServer):
    def sides(self, message):
        yield from [("left", b"l"), b"both", ("right", b"r")]
        raise ValueError("as asked")

    def large(self, message):
        yield from [bytes(20 << 20)] * 2
        raise ValueError("as asked")


class Zip(SinkServer):
    join = "zip"

    def both(self, messages):
        return b"".join(messages)


def test_results_before_an_error_take_their_branches_and_may_exceed_a_frame() -> None:
    with simulate(Fork, name="fork") as sim:
        sim.serve(Streamer, name="streamer")
        sim.serve(Zip, name="zip")
        client, route = sim.client(), ["fork.sides", {"left": ["streamer.forward"], "right": ["streamer.forward"]}]
        assert read(client.stream(route, b"")) == [b"l", b"both", b"both", b"r", "as asked"]
        assert read(client.stream([*route, "zip.both"], b"")) == ["as asked"]
        assert list(map(len, read(client.stream("fork.large", b"")))) == [20 << 20, 20 << 20, len("as asked")]


def test_error_displaces_no_result_at_the_limit() -> None:
    with simulate(Streamer, name="streamer") as sim:
        *results, error = read(sim.client().stream("streamer.emit_at_once", MAX_PARTS + 1))
        assert results == [b"%d" % number for number in range(MAX_PARTS)]
        assert "more than 65536 results" in error


def test_many_results_and_a_returned_one_are_delivered() -> None:
    """These are more results than are sent early."""
    with simulate(Streamer, name="streamer") as sim:
        client = sim.client()
        results = client.stream("streamer.emit_at_once", 20_000, returns=int)
        assert list(results) == list(range(20_000)) and results.job.ledger.delivered == 1
        assert list(client.stream("streamer.forward", b"x")) == [b"x"]


@pytest.mark.parametrize("taken", [0, 2])
def test_dropping_the_results_cancels_the_message(taken: int) -> None:
    """The function sees the cancellation, even before the first result was read."""
    Streamer.cancelled.clear()
    with simulate(Streamer, name="streamer") as sim:
        results = sim.client().stream("streamer.emit", b"")
        for _ in range(taken):
            next(results)
        sim.run(0.5)
        del results
        sim.run(2)
        assert len(Streamer.cancelled) == 1
        assert sim.left_open() == []


@pytest.mark.parametrize("add", ["add", "add_in_child"])
def test_reduction_gives_its_result_at_the_end(add: str) -> None:
    """Intermediate values are not streamed to the caller."""
    with simulate(Streamer, name="streamer") as sim:
        sim.serve(Sum, name="sum", instances=2)
        assert list(sim.client().stream(["streamer.emit_at_once", f"sum.{add}"], 100, returns=int)) == [4950]


def test_consuming_sink_streams_nothing() -> None:
    with simulate(Last, name="last") as sim:
        assert list(sim.client().stream("last.emit", b"")) == []
