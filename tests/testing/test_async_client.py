"""`AsyncClient` in the simulator, running the same code as on asyncio's loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from palm import RegisteredServer
from palm.scenario.scenario import load
from palm.testing import simulate
from palm.testing.recorder import write_scenario


class Worker(RegisteredServer):
    async def soon(self, message: bytes) -> bytes:
        await asyncio.sleep(1)
        return message.upper()


async def letters() -> AsyncIterator[bytes]:
    for letter in (b"a", b"b", b"c"):
        await asyncio.sleep(0.1)
        yield letter


def run(seed: int) -> tuple[tuple[list[bytes], Counter[bytes]], str, float]:
    """Return the client's results, the trace hash and the simulated duration in seconds."""
    with simulate(Worker, name="worker", instances=2, seed=seed) as sim:

        async def main() -> tuple[list[bytes], Counter[bytes]]:
            async with sim.async_client() as client:
                calls = [asyncio.ensure_future(client.call("worker.soon", b"x%d" % n)) for n in range(21)]
                await asyncio.sleep(0.5)
                calls.pop().cancel()
                called = await asyncio.gather(*calls)
                return called, Counter([result async for result in client.map(letters(), "worker.soon")])

        return sim.complete(main()), sim.trace_hash, sim.now


def test_async_client_runs_on_the_simulated_loop() -> None:
    """Concurrent calls and a job with an async source are deterministic. Abandoning one call does not affect the
    others.
    """
    (called, mapped), trace, took_s = run(3)
    assert called == [b"X%d" % n for n in range(20)]
    assert mapped == Counter([b"A", b"B", b"C"])
    assert took_s < 4, "the calls waited for each other"
    assert run(3)[1] == trace != run(4)[1]


def test_source_can_be_idle_for_ten_minutes() -> None:
    """The result timeout applies only while messages are in flight."""

    async def rare() -> AsyncIterator[bytes]:
        yield b"a"
        await asyncio.sleep(600)
        yield b"b"

    with simulate(Worker, name="worker", seed=1) as sim:

        async def main() -> list[bytes]:
            return [result async for result in sim.async_client().map(rare(), "worker.soon")]

        assert sim.complete(main()) == [b"A", b"B"]


def test_failing_or_hanging_program_raises() -> None:
    """The program's own exception propagates, and an endless wait becomes an error."""

    async def fails() -> None:
        raise KeyError(await client.call("worker.soon", b"a"))

    async def forgets() -> None:
        await asyncio.Event().wait()

    with simulate(Worker, name="worker") as sim:
        client = sim.async_client()
        with pytest.raises(KeyError, match="A"):
            sim.complete(fails())
        with pytest.raises(AssertionError, match="did not finish within 60 simulated seconds"):
            sim.complete(forgets(), timeout=60)


def test_async_client_messages_are_recorded(tmp_path: Path) -> None:
    """Values are recorded in their wire form, including those from an async source."""

    class Order(dict[str, int]):
        """A value."""

    with simulate(Worker, name="worker") as sim:

        async def main() -> None:
            client = sim.async_client()
            await client.call("worker.soon", Order(rope=1))
            assert len([result async for result in client.map(letters(), "worker.soon")]) == 3

        sim.complete(main())
        scenario = load(write_scenario(sim.recording, "kept", "A test.", tmp_path))
    assert [job.messages.count for job in scenario.load] == [1, 3]
    assert "b'{\"rope\":1}'" in (tmp_path / "messages_of_kept.py").read_text()


def test_tasks_that_share_the_results_of_a_job_get_each_once() -> None:
    async def read(results) -> list[bytes]:
        return [result async for result in results]

    async def main() -> list[list[bytes]]:
        async with sim.async_client() as client:
            results = client.map(letters(), "worker.soon")
            return await asyncio.wait_for(asyncio.gather(read(results), read(results)), 60)

    with simulate(Worker, name="worker") as sim:
        first, second = sim.complete(main())
    assert sorted(first + second) == [b"A", b"B", b"C"]


def test_tasks_that_share_a_store_watch_get_each_change_once() -> None:
    async def main() -> list[str]:
        async with sim.async_client() as client:
            store = client.store("worker")
            watch = store.watch(after=await store.now())
            readers = asyncio.gather(anext(watch), anext(watch))
            for key in "ab":
                await asyncio.sleep(1)
                await store.put(key, b"")
            return [change.key for change in await readers]

    with simulate(Worker, name="worker") as sim:
        assert sorted(sim.complete(main())) == ["a", "b"]
