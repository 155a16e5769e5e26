"""The cost of opening, keeping or cutting one live stream does not depend on how many others its client has."""

import asyncio
import cProfile
from collections.abc import AsyncIterator

import pytest

import palm
from palm import FateUnknown, RegisteredServer
from palm.core.client.jobs import JobState
from palm.errors import DeadlineExpired
from palm.testing import simulate


class Feed(RegisteredServer):
    @palm.rpc(live=True, drain=False)
    async def quiet(self) -> AsyncIterator[int]:
        yield 0
        await asyncio.sleep(100_000)


def count_calls(streams: int, pause_s: float = 0, **options) -> dict[str, int]:
    """Return the function calls of client and server while readers arrive `pause_s` apart, and while they are cut."""
    readers, received, calls = [], [], {}

    async def read() -> None:
        with pytest.raises(FateUnknown):
            async for result in client.stream("feed.quiet", {}, **options):
                received.append(result)

    async def arrive() -> None:
        for _ in range(streams):
            readers.append(asyncio.create_task(read()))
            await asyncio.sleep(pause_s)
        while len(received) < streams:
            await asyncio.sleep(0.05)

    async def wait_for_cuts() -> None:
        await asyncio.gather(*readers)

    def measure(phase: str, coroutine) -> None:
        profile = cProfile.Profile()
        profile.runcall(sim.complete, coroutine)
        calls[phase] = sum(entry.callcount for entry in profile.getstats())

    with simulate(Feed, seed=1) as sim:
        client = sim.async_client()
        sim.complete(client.call("feed._stats", b""))
        measure("opening", arrive())
        sim.drain("feed[0]")
        measure("cutting", wait_for_cuts())
    return calls


@pytest.mark.parametrize(
    ("pause_s", "options"),
    [(0.01, {}), *(pytest.param(*case, marks=pytest.mark.long) for case in [(0, {}), (0.01, {"deadline": 600})])],
    ids=["gradual", "burst", "deadline"],
)
def test_ten_times_the_streams_cost_at_most_twelve_times_as_much(pause_s: float, options: dict) -> None:
    count_calls(1, pause_s, **options)  # for the imports
    few, many = count_calls(30, pause_s, **options), count_calls(300, pause_s, **options)

    assert many["opening"] <= 12 * few["opening"]
    assert many["cutting"] <= 12 * few["cutting"]


@pytest.mark.parametrize("options", [{}, {"deadline": 600}], ids=["endless", "deadline"])
def test_timers_do_not_visit_open_streams(options: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    visited, next_timer_at = set(), JobState.next_timer_at

    def record(job: JobState) -> int | None:
        visited.add(job.id.number)
        return next_timer_at(job)

    with simulate(Feed, seed=1) as sim:
        client = sim.client()
        streams = [client.stream("feed.quiet", {}, **options) for _ in range(10)]
        sim.run(2)
        monkeypatch.setattr(JobState, "next_timer_at", record)

        streams.append(client.stream("feed.quiet", {}))
        sim.run(10)

        assert len(visited) == 1
        assert [next(results) for results in streams] == [b"0"] * 11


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
