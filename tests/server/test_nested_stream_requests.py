"""A nested stream gets a request to stop on the same terms as a nested call, however its results are read."""

import asyncio
import time
from collections.abc import Iterator

import pytest

import palm
from palm.errors import JobCancelled
from palm.testing import simulate

EVENTS: list[str] = []
KINDS = ["plain", "agrees", "child", "coroutine", "thread", "with_timeouts"]


class Leaf(palm.RegisteredServer):
    def counts(self, count: int) -> Iterator[int]:
        for number in range(count):
            if self.message.cancelled:
                EVENTS.append("leaf stopped")
                return
            yield number
            time.sleep(0.2)


class Middle(palm.RegisteredServer):
    """Each function reads a stream of four seconds, pauses after each result, and hides a cancellation."""

    def plain(self, pause_s: float) -> str:
        try:
            for _ in self.remote(Leaf.counts)(20):
                time.sleep(pause_s)
        except JobCancelled:
            return "partial"
        return "whole"

    @palm.function(cancellable=True)
    def agrees(self, pause_s: float) -> str:
        return Middle.plain(self, pause_s)

    @palm.function(process=True)
    def child(self, pause_s: float) -> str:
        return Middle.plain(self, pause_s)

    async def thread(self, pause_s: float) -> str:
        return await asyncio.to_thread(Middle.plain, self, pause_s)

    async def coroutine(self, pause_s: float) -> str:
        return await self._read(self.aremote(Leaf.counts)(20), pause_s)

    async def with_timeouts(self, pause_s: float) -> str:
        return await self._read(self.aremote(Leaf.counts)(20), pause_s, 30)

    async def background(self, pause_s: float) -> str:
        self.kept = asyncio.create_task(self._read(self.aremote(Leaf.counts)(20), pause_s))
        return await self.kept

    async def _read(self, stream, pause_s: float, timeout_s: float | None = None) -> str:
        try:
            while await asyncio.wait_for(anext(stream, None), timeout_s) is not None:
                await asyncio.sleep(pause_s)
        except JobCancelled:
            return "partial"
        return "whole"


class Front(palm.RegisteredServer):
    async def calls(self, step: tuple[str, float]) -> None:
        try:
            EVENTS.append(await self.acall(f"middle.{step[0]}", step[1], returns=str))
        except JobCancelled:
            EVENTS.append("JobCancelled")


def leave(function: str, pause_s: float) -> list[str]:
    """Call a function of `Middle` through `Front`, stop waiting after two seconds, and return the events."""
    EVENTS.clear()
    with simulate(Front, name="front", instances=1, seed=1) as sim:
        sim.serve(Middle, name="middle")
        sim.serve(Leaf, name="leaf")
        sim._let_servers_start()
        with pytest.raises(palm.WaitTimeout):
            sim.client().call("front.calls", (function, pause_s), timeout=2)
        sim.run(3 + 20 * pause_s)
    return sorted(EVENTS)


@pytest.mark.parametrize("pause_s", [0, 0.5], ids=["fast reader", "slow reader"])
@pytest.mark.parametrize("function", KINDS)
def test_stream_is_told_and_the_partial_result_of_its_reader_is_replaced(function: str, pause_s: float) -> None:
    assert leave(function, pause_s) == ["JobCancelled", "leaf stopped"]


@pytest.mark.parametrize("pause_s", [0, 0.5], ids=["fast reader", "slow reader"])
def test_stream_that_another_task_reads_is_not_told(pause_s: float) -> None:
    assert leave("background", pause_s) == ["whole"]
