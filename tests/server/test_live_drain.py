"""A graceful stop ends a live stream with `drain=False` at once, after the results that it has yielded."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import pytest

import palm
from palm import FateUnknown, RegisteredServer
from palm.errors import BadRequest
from palm.testing import simulate
from tests.support.examples import seeds


def feed_server(sent: list[int], closed: list[float], **options) -> type:
    """`sent` gets each result once the generator has passed its `yield`."""

    class Feed(RegisteredServer):
        @palm.rpc(live=True, drain=False, concurrency=1, **options)
        def plain(self, every: float, size: int = 0) -> Iterator[str]:
            try:
                for number in itertools.count():
                    yield str(number).ljust(size)
                    sent.append(number)
                    time.sleep(every)
            finally:
                closed.append(time.monotonic())

        @palm.rpc(live=True, drain=False, **options)
        async def awaiting(self, every: float, size: int = 0) -> AsyncIterator[str]:
            try:
                for number in itertools.count():
                    yield str(number).ljust(size)
                    sent.append(number)
                    await asyncio.sleep(every)
            finally:
                closed.append(time.monotonic())

        @palm.rpc(live=True, drain=False, concurrency=1)
        def polling(self) -> Iterator[str]:
            yield "0"
            while not self.message.cancelled:
                time.sleep(0.001)

        @palm.rpc(live=True)
        async def export(self) -> AsyncIterator[str]:
            for number in range(5):
                yield str(number)
                await asyncio.sleep(1)

    return Feed


def read_until_cut(results) -> list[int]:
    received = []
    with pytest.raises(FateUnknown):
        received.extend(map(int, results))
    return received


@pytest.mark.parametrize("kind", ["plain", "awaiting"])
@pytest.mark.parametrize("every", [0.0003, 20], ids=["busy", "blocked"])
@pytest.mark.parametrize("cancellable", [None, False])
def test_stop_ends_the_stream_at_once_after_its_results(kind: str, every: float, cancellable: bool | None) -> None:
    sent, closed = [], []
    with simulate(feed_server(sent, closed, cancellable=cancellable), seed=1) as sim:
        results = sim.client().stream(f"feed.{kind}", {"every": every})
        first = int(next(results))
        sim.run(0.0507)
        began = sim.now

        sim.drain("feed[0]")

        assert [first, *read_until_cut(results)] == sent
        assert sim.now - began < 0.1
        sim.run(21)
        assert len(closed) == 1


@pytest.mark.parametrize("seed", seeds(10))
def test_lossy_network_delays_the_end_but_loses_no_result(seed: int) -> None:
    sent = []
    with simulate(feed_server(sent, []), seed=seed) as sim:
        results = sim.client().stream("feed.awaiting", {"every": 0.002})
        first = int(next(results))
        for fault in ("lose", "shuffle"):
            sim.inject(fault, link="client <-> feed[0]", chance=0.3, seconds=100)
        sim.run(0.1)
        began = sim.now

        sim.drain("feed[0]")

        assert [first, *read_until_cut(results)] == sent
        assert sim.now - began < 5


def test_paused_reader_gets_its_results_after_the_instance_has_exited() -> None:
    sent, closed = [], []
    with simulate(feed_server(sent, closed), seed=1) as sim:
        client = sim.client()
        results = client.stream("feed.plain", {"every": 0, "size": 1 << 20})
        sim.run(2)

        sim.drain("feed[0]")
        sim.run(3)

        assert (len(closed), client.instances()) == (1, [])
        assert read_until_cut(results) == [0, 1, 2, 3]


def test_generator_that_returns_when_it_is_cancelled_does_not_look_complete() -> None:
    with simulate(feed_server([], []), seed=1) as sim:
        results = sim.client().stream("feed.polling", {})
        assert next(results) == b"0"

        sim.drain("feed[0]")

        assert read_until_cut(results) == []


def test_other_live_streams_still_finish() -> None:
    with simulate(feed_server([], []), seed=1) as sim:
        client = sim.client()
        export, feed = client.stream("feed.export", {}), client.stream("feed.awaiting", {"every": 100})
        sim.run(1.5)

        sim.drain("feed[0]")

        assert read_until_cut(feed) == [0]
        assert list(map(int, export)) == [0, 1, 2, 3, 4]


def test_stream_that_waits_for_a_slot_starts_at_another_instance() -> None:
    with simulate(feed_server([], []), seed=1) as sim:
        client = sim.client()
        running, queued = (client.stream("feed.plain", {"every": 0.1}) for _ in range(2))
        sim.run(1)

        sim.drain("feed[0]")
        sim.scale("feed", 2)

        assert len(read_until_cut(running)) > 5
        assert list(map(int, itertools.islice(queued, 50))) == list(range(50))
        queued.close()


@pytest.mark.parametrize("delay_us", range(0, 1_200, 100))
def test_stream_that_arrives_during_the_stop_does_not_stay_there(delay_us: int) -> None:
    with simulate(feed_server([], []), seed=delay_us) as sim:
        client = sim.client(timeout=5)
        list(client.stream("feed.export", {}))
        results = client.stream("feed.awaiting", {"every": 100})
        sim.run(delay_us / 1e6)

        sim.drain("feed[0]")
        sim.run(4)

        assert client.instances() == []
        results.close()


class Numbers(RegisteredServer):
    @palm.rpc(live=True, drain=False)
    async def numbers(self, start: int) -> AsyncIterator[int]:
        for number in range(start, 40):
            yield number
            await asyncio.sleep(0.1)


class Relay(RegisteredServer):
    @palm.rpc(live=True, drain=False, concurrency=2)
    def relay(self, start: int) -> Iterator[int]:
        """The loop in docs/clients.md."""
        while True:
            with suppress(FateUnknown):
                for number in self.remote(Numbers.numbers)(start):
                    yield number
                    start += 1
                return

    @palm.rpc(live=True, concurrency=2)
    def relay_once(self) -> Iterator[int]:
        yield from self.remote(Numbers.numbers)(0)


def test_relay_survives_a_deploy_of_its_source_only_if_it_subscribes_again() -> None:
    with simulate(Numbers, seed=1) as sim:
        sim.serve(Relay)
        client = sim.client()
        looping, plain = client.remote(Relay.relay)(0), client.remote(Relay.relay_once)()
        sim.run(1)

        sim.upgrade("numbers", Numbers)

        assert list(looping) == list(range(40))
        with pytest.raises(palm.HandlerFailed, match="FateUnknown"):
            list(plain)


@pytest.mark.parametrize(
    ("options", "text"),
    [({"drain": False}, "add live=True, or remove drain"), ({"live": True, "drain": 5}, "expected True or False")],
)
def test_wrong_use_is_refused(options: dict, text: str) -> None:
    def prices(self, symbol):
        yield symbol

    with pytest.raises(BadRequest, match=text):
        palm.function(**options)(prices)
