"""The cost of opening, keeping or cutting one live stream does not depend on how many others its client has."""

import asyncio
import cProfile
import pstats
from collections.abc import AsyncIterator

import pytest

import palm
from palm import FateUnknown, RegisteredServer
from palm.errors import DeadlineExpired
from palm.testing import simulate


class Feed(RegisteredServer):
    @palm.rpc(live=True, drain=False)
    async def quiet(self) -> AsyncIterator[int]:
        yield 0
        await asyncio.sleep(100_000)


def count_calls(streams: int, pause_s: float, **options) -> int:
    """Return the function calls of client and server, while readers arrive `pause_s` apart and are then cut."""

    async def read(client) -> None:
        with pytest.raises(FateUnknown):
            async for _ in client.stream("feed.quiet", {}, **options):
                pass

    async def arrive_and_stop(client) -> None:
        readers = []
        for _ in range(streams):
            readers.append(asyncio.create_task(read(client)))
            await asyncio.sleep(pause_s)
        await asyncio.sleep(0.1)
        await client.drain("feed")
        await asyncio.gather(*readers)

    with simulate(Feed, seed=1) as sim:
        client = sim.async_client()
        sim.complete(client.call("feed._stats", b""))
        profile = cProfile.Profile()
        profile.runcall(sim.complete, arrive_and_stop(client))
    return pstats.Stats(profile).total_calls


@pytest.mark.parametrize(
    ("pause_s", "options"), [(0.05, {}), (0, {}), (0.05, {"deadline": 600})], ids=["gradual", "burst", "deadline"]
)
def test_ten_times_the_streams_cost_at_most_twelve_times_as_much(pause_s: float, options: dict) -> None:
    count_calls(1, pause_s, **options)  # for the imports

    assert count_calls(200, pause_s, **options) <= 12 * count_calls(20, pause_s, **options)


def test_each_quiet_stream_ends_at_its_own_deadline() -> None:
    """The instance cannot report them, so the client's timers must."""
    with simulate(Feed, seed=1) as sim:
        client = sim.client()
        sim.complete(asyncio.sleep(1))
        began = sim.now
        streams = {deadline: client.stream("feed.quiet", {}, deadline=deadline) for deadline in (9, 3, 6)}
        sim.run(2)
        sim.cut("client <-> feed[0]", 20)

        for deadline, results in sorted(streams.items()):
            with pytest.raises(DeadlineExpired):
                list(results)
            assert sim.now - began == pytest.approx(deadline, abs=0.1)


def test_quiet_stream_keeps_its_connection() -> None:
    with simulate(Feed, seed=1) as sim:
        results = sim.client().stream("feed.quiet", {})
        assert next(results) == b"0"
        sim.run(300)
        assert results.job.ledger.in_flight == 1
        began = sim.now

        sim.drain("feed[0]")

        with pytest.raises(FateUnknown):
            next(results)
        assert sim.now - began < 0.1
