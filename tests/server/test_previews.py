"""When the results of an ordinary stream reach their reader, and how many frames and bytes that takes."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Iterator
from itertools import count, islice

import pytest

import palm
from palm import HandlerFailed, MessageFailed, RegisteredServer
from palm.core.event import Yielded
from palm.core.server.replies import Replies
from palm.testing import simulate
from tests.support.examples import thinned
from tests.support.rare_states import reach

KIB, MIB = 1 << 10, 1 << 20
BYTES_PER_S = 64 * KIB / 0.05
TRANSIT_S = 0.005
"""An upper bound for the simulated network and a generator's start, for a result of up to 64 KiB."""

Script = list[tuple[float, int]]
"""For each result, the pause before it in seconds, and its size."""


class Feed(RegisteredServer):
    max_payload_bytes = 2 * MIB
    runs = count()
    closed: list[int] = []

    def brief(self, script: Script) -> Iterator[bytes]:
        for pause_s, size in script:
            if pause_s:
                time.sleep(pause_s)
            yield bytes(size)

    def plain(self, script: Script) -> Iterator[bytes]:
        yield from self.brief(script)
        time.sleep(0.4)

    async def awaiting(self, script: Script) -> AsyncIterator[bytes]:
        for pause_s, size in script:
            if pause_s:
                await asyncio.sleep(pause_s)
            yield bytes(size)
        await asyncio.sleep(0.4)

    def endless(self, same: int) -> Iterator[bytes]:
        """Yield `same` results that every run yields, and then results of this run's own."""
        run = next(self.runs)
        try:
            for number in count():
                yield b"%d" % number if number < same else b"%d of run %d" % (number, run)
                time.sleep(0.1)
        finally:
            self.closed.append(run)

    @palm.function(retries=1, backoff=0.01)
    def failing(self, message: bytes) -> Iterator[bytes]:
        yield b"try %d" % self.message.tries
        if self.message.tries == 1:
            time.sleep(0.1)
        raise ValueError("as asked")

    @palm.function(retries=1, backoff=0.01)
    def flaky(self, fails_after_s: float) -> Iterator[bytes]:
        time.sleep(fails_after_s / 2)
        yield b"try %d" % self.message.tries
        time.sleep(fails_after_s / 2)
        if self.message.tries == 1:
            raise ConnectionError
        time.sleep(1)

    @palm.function(retries=1, backoff=0.01)
    def stumbling(self, pauses_s: tuple[float, float]) -> Iterator[bytes]:
        time.sleep(pauses_s[0])
        yield b"try %d" % self.message.tries
        time.sleep(pauses_s[1])
        if self.message.tries == 1:
            raise ConnectionError
        time.sleep(1)


@pytest.fixture
def previews(monkeypatch: pytest.MonkeyPatch) -> list[Yielded]:
    """The frames of early results that the servers send."""
    frames: list[Yielded] = []
    send_early = Replies.send_early

    def record(self: Replies, event: Yielded):
        frames.append(event)
        return send_early(self, event)

    monkeypatch.setattr(Replies, "send_early", record)
    return frames


def previewed_bytes(frames: list[Yielded]) -> int:
    return sum(len(result) for frame in frames for result in frame.results.results)


def generate_script(rng: random.Random) -> Script:
    sizes = rng.sample([10, 10, 1000, 40_000, 64 * KIB, 64 * KIB + 1, 300_000, MIB, MIB + 1], k=rng.randint(1, 3))
    pauses_s = rng.sample([0, 0.001, 0.01, 0.06, 0.3, 1.0, 1.0], k=rng.randint(1, 3))
    return [(rng.choice(pauses_s), rng.choice(sizes)) for _ in range(rng.randint(1, 12))]


@pytest.mark.reaches("small result after a pause", "large result after a pause", "over the rate", "too large")
def test_model_of_previews(previews: list[Yielded]) -> None:
    """A stream that has caught up sends a small result at once and a large one after 50 ms, within its average rate."""
    with simulate(Feed, name="feed") as sim:
        client = sim.client()
        list(client.stream("feed.plain", []))
        for seed in thinned(range(60)):
            rng = random.Random(seed)
            script = generate_script(rng)
            previews.clear()
            started_at, sizes, arrived_at = sim.now, [], []
            for result in client.stream(rng.choice(["feed.plain", "feed.awaiting"]), script):
                sizes.append(len(result))
                arrived_at.append(sim.now)
            assert sizes == [size for _, size in script]
            assert previewed_bytes(previews) <= MIB + BYTES_PER_S * (sim.now - started_at), script

            due_at, free_at = started_at, 0.0  # from `free_at`, a link at the average rate would be idle
            for (pause_s, size), at in zip(script, arrived_at, strict=True):
                due_at += pause_s
                if size > MIB:
                    reach("too large")
                    break
                if due_at < free_at + 0.06:
                    reach("over the rate")
                elif size <= 64 * KIB:
                    reach("small result after a pause")
                    assert at - due_at <= TRANSIT_S, script
                else:
                    reach("large result after a pause")
                    assert 0.05 <= at - due_at <= 0.05 + 5 * TRANSIT_S, script
                free_at = max(free_at, due_at) + size / BYTES_PER_S
                assert at <= free_at + 0.15, script


@pytest.mark.parametrize("fails_after_s", [0.001, 0.004, 0.01, 0.03, 0.045])
def test_a_retry_hides_a_try_that_fails_within_50_ms(fails_after_s: float) -> None:
    with simulate(Feed, name="feed") as sim:
        [(result, arrived_at)] = [(result, sim.now) for result in sim.client().stream("feed.flaky", fails_after_s)]
        assert result == b"try 2"
        assert sim.now - arrived_at > 0.9


@pytest.mark.parametrize("before_s", [0, 0.03, 0.06, 2])
def test_the_50_ms_count_from_the_first_result(before_s: float) -> None:
    with simulate(Feed, name="feed") as sim:
        client = sim.client()
        for after_s in 0.002, 0.02, 0.045:
            assert list(client.stream("feed.stumbling", (before_s, after_s))) == [b"try 2"]
        started_at = sim.now
        assert next(client.stream("feed.stumbling", (before_s, 1))) == b"try 1"
        assert 0.05 <= sim.now - started_at - before_s <= 0.05 + TRANSIT_S


def test_results_that_come_every_10_ms_are_not_delayed() -> None:
    with simulate(Feed, name="feed") as sim:
        arrived_at = [sim.now for _ in sim.client().stream("feed.awaiting", [(0.01, 10)] * 50)]
    assert all(abs(at - arrived_at[0] - number * 0.01) <= 0.001 for number, at in enumerate(arrived_at))


def test_quick_results_share_frames(previews: list[Yielded]) -> None:
    with simulate(Feed, name="feed") as sim:
        assert len(list(sim.client().stream("feed.awaiting", [(0.0005, 10)] * 400))) == 400
    assert previewed_bytes(previews) == 4000
    assert len(previews) <= 45


def test_small_results_do_not_use_the_allowance_of_large_ones(previews: list[Yielded]) -> None:
    """The generator runs for 0.4 s, and could send 1.5 MB in large results."""
    with simulate(Feed, name="feed") as sim:
        assert len(list(sim.client().stream("feed.plain", [(0, 1000)] * 2000))) == 2000
    assert 0.3 * BYTES_PER_S <= previewed_bytes(previews) <= 0.46 * BYTES_PER_S


def test_many_busy_streams_send_one_frame_in_50_ms_each(previews: list[Yielded]) -> None:
    """Afterwards, a single stream is prompt again."""
    with simulate(Feed, name="feed") as sim:
        client = sim.client()
        streams = [client.stream("feed.awaiting", [(0.01, 10)] * 50) for _ in range(120)]
        assert [len(list(stream)) for stream in streams] == [50] * 120
        assert len(previews) <= 120 * 13
        previews.clear()
        list(client.stream("feed.awaiting", [(0.01, 10)] * 50))
        assert len(previews) == 50


@pytest.mark.parametrize(
    ("script", "warnings"),
    [
        ([(0, 10), (0, MIB + 1)], 1),
        ([(0.01, 60_000)] * 30, 1),
        ([(0.06, 70_000)] * 30, 0),
        ([(0, MIB), (0, 10)], 0),
        ([(0, 50_000)] * 4, 0),
    ],
    ids=["too large", "too fast", "large and slow", "largest", "burst"],
)
def test_generator_that_is_held_back_is_logged_once(
    script: Script, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    with simulate(Feed, name="feed") as sim:
        for _ in range(2):
            list(sim.client().stream("feed.plain", script))
    texts = [text for text in caplog.messages if "held back" in text]
    assert len(texts) == warnings
    assert all("feed.plain" in text and "live=True" in text for text in texts)


@pytest.mark.parametrize("script", [[(0, 10)], [(0, 10)] * 1000 + [(0.04, 10)], [(0, 70_000), (0.04, 10)]])
def test_generator_that_ends_quickly_sends_nothing_twice(script: Script, previews: list[Yielded]) -> None:
    with simulate(Feed, name="feed") as sim:
        assert len(list(sim.client().stream("feed.brief", script))) == len(script)
    assert previews == []


@pytest.mark.parametrize("same", [0, 2, 4])
def test_second_run_that_differs_fails_at_once_and_is_closed(same: int) -> None:
    """Neither run would ever end. The reader is slow, and still gets the results that had arrived."""
    Feed.runs = count()
    Feed.closed.clear()
    with simulate(Feed, name="feed", instances=2) as sim:
        results = sim.client().stream("feed.endless", same)
        received = [next(results)]
        sim.run(0.45)
        [first] = [entry.instance for entry in sim.cluster.recorder.entries if entry.kind.value == "handling"]
        sim.crash(first)
        sim.run(5)
        assert 1 in Feed.closed
        with pytest.raises(MessageFailed, match="differ from the 5 already received") as caught:
            received.extend(results)
        assert type(caught.value) is MessageFailed and not caught.value.definite
        assert received == [b"%d" % number if number < same else b"%d of run 0" % number for number in range(5)]
        assert list(results) == [] and sim.left_open() == []


def test_failure_that_arrives_with_different_results_is_raised_instead() -> None:
    with simulate(Feed, name="feed") as sim:
        results = sim.client().stream("feed.failing", b"")
        assert next(results) == b"try 1"
        with pytest.raises(HandlerFailed, match="as asked"):
            next(results)


class Ticks(RegisteredServer):
    def plain(self, count: int) -> Iterator[int]:
        for number in range(count):
            time.sleep(0.1)
            yield number
        time.sleep(60)

    @palm.function(process=True, retries=1)
    def in_child(self, count: int) -> Iterator[int]:
        yield from self.plain(count)

    def relay(self, count: int) -> int:
        return count


class ParallelTicks(Ticks, palm.ButterflyServer):
    pass


@pytest.mark.parametrize("count", [10, 80], ids=["idle afterwards", "still yielding"])
@pytest.mark.parametrize(("fault", "seconds"), [("freeze", 2), ("freeze", 6), ("cut", 2), ("cut", 0.3)])
@pytest.mark.parametrize("route", ["ticks.plain", "ticks.in_child", "parallel.plain", "ticks.relay parallel.plain"])
def test_results_keep_arriving_after_the_reader_was_away(route: str, fault: str, seconds: float, count: int) -> None:
    with simulate(Ticks, name="ticks") as sim:
        sim.serve(ParallelTicks, name="parallel", instances=2)
        sim.add_host("laptop")
        client = sim.client(name="reader", host="laptop")
        results = client.stream(route.split(), count, returns=int)
        assert next(results) == 0
        started_at = sim.now
        sim.freeze("reader", seconds) if fault == "freeze" else sim.cut("laptop <-> *", seconds)
        assert list(islice(results, count - 1)) == list(range(1, count))
        assert sim.now - started_at < 15
