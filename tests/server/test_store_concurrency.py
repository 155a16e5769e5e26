"""Functions that update the store while their instances freeze or crash."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator

import pytest

import palm
from palm import RegisteredServer, SinkServer
from palm.testing.simulate import simulate


class Totals(SinkServer):
    join = "order"

    def add(self, number: int) -> int:
        last, total = json.loads(self.store.get("total") or "[0, 0]")
        if number == json.loads(self.store.get("slow") or "0"):
            self.mark("slow")
            time.sleep(1)
        if number > last:
            self.store.put("total", json.dumps([number, total + number]).encode())
        return number


@pytest.mark.parametrize("slow", [1, 5, 30])
def test_frozen_ordered_sink_does_not_roll_the_store_back(slow: int) -> None:
    """The instance freezes between its read and its write, and continues after two jobs have ended elsewhere."""
    with simulate(Totals, name="totals", instances=2, seed=slow) as sim:
        client = sim.client(timeout=60)
        store = client.store("totals")
        store.put("slow", b"%d" % slow)
        sim.run(2)
        sim.when("mark", lambda name: sim.freeze(name, 20))
        for numbers in (range(1, 31), range(31, 41)):
            assert sorted(client.map(numbers, "totals.add", returns=int)) == list(numbers)
        assert sim.now < 22, "the instance must still be frozen"
        sim.run(20)
        assert json.loads(store.get("total") or "") == [40, 820]


class Counter(RegisteredServer):
    def split(self, text: str) -> Iterator[str]:
        yield from text.split()

    def count(self, word: str) -> int:
        self.store.increment("words")
        total = self.store.increment("words")
        self.mark("counted")
        time.sleep(0.02)
        return total

    @palm.function(retries=1)
    async def flaky(self, word: str) -> int:
        totals = await asyncio.gather(self.astore.increment("words"), self.astore.increment("words"))
        if self.message.tries == 1:
            raise OSError("failed after counting")
        return max(totals)

    @palm.function(process=True, retries=1)
    def in_child(self, word: str) -> int:
        total = self.count(word)
        if self.message.tries == 1:
            raise OSError("failed after counting")
        return total

    @palm.function(batch=4)
    def batched(self, words: list[str]) -> list[int]:
        return [self.store.increment("words", 2) for _ in words]


@pytest.mark.parametrize("fault", ["crash", "freeze"])
def test_increments_count_once_when_messages_run_twice(fault: str) -> None:
    """Each part of a message counts, and so does each increment of the same key."""
    with simulate(Counter, name="counter", instances=3, seed=1) as sim:
        client = sim.client(timeout=60)
        client.store("counter").put("words", b"0")
        sim.run(2)
        sim.when("mark", sim.crash if fault == "crash" else lambda name: sim.freeze(name, 10), nth=10)
        assert len(list(client.map(["a b a"] * 8, ["counter.split", "counter.count"]))) == 24
        sim.run(15)
        assert client.store("counter").get("words") == b"48"


@pytest.mark.parametrize("function", ["flaky", "in_child", "batched"])
def test_increments_count_once_for_each_client_and_call(function: str) -> None:
    """A retry gets the result of the first run."""
    with simulate(Counter, name="counter", seed=1) as sim:
        clients = [sim.client(), sim.client()] * 2
        assert [client.call(f"counter.{function}", "a", returns=int) for client in clients] == [2, 4, 6, 8]
