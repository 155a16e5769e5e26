"""`for_each` overlaps a bounded number of calls, keeps their order, and leaves none running."""

import threading
import time
from random import Random
from types import SimpleNamespace

import pytest

import palm
from palm.connectors.files.storage.concurrency import for_each
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples

STORE = SimpleNamespace(max_requests=4)


def simulated(function, seed=1):
    """Call a function in a simulated process, where threads are deterministic and sleeping is free."""

    class Host(palm.RegisteredServer):
        def call(self, _: int) -> int:
            function()
            return 0

    with Simulation(seed=seed) as sim:
        sim.serve(Host, name="host")
        sim.client(timeout=3600).call("host.call", 0)


@random_examples(5)
def test_results_are_in_order_and_the_earliest_error_waits_for_the_other_calls(seed):
    rng, running, counts = Random(seed), set(), []

    def work(item):
        running.add(item)
        counts.append(len(running))
        time.sleep(rng.uniform(0.5, 1))
        running.remove(item)
        if item >= 20:
            raise KeyError(item)
        return -item

    def check():
        assert for_each(STORE, work, range(20)) == [-item for item in range(20)]
        assert max(counts) == 4
        counts.clear()
        with pytest.raises(KeyError, match="20"):
            for_each(STORE, work, range(100))
        assert not running and len(counts) <= 24

    simulated(check, seed)


def test_calls_run_in_turn_if_no_thread_can_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert for_each(STORE, abs, [-1, -2]) == [1, 2]
