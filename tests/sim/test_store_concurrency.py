"""Functions that update the store while their instances freeze or crash."""

from __future__ import annotations

import json
import time

import pytest

from palm import SinkServer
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
        sim.when("mark", lambda name: sim.freeze(name, 40))
        for numbers in (range(1, 31), range(31, 41)):
            assert sorted(client.map(numbers, "totals.add", returns=int)) == list(numbers)
        sim.run(60)
        assert json.loads(store.get("total") or "") == [40, 820]
