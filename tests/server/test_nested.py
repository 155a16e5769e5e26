"""Nested calls and marks in the simulator, and their determinism."""

from __future__ import annotations

import pytest

from palm.sim.history import EntryKind
from palm.testing.simulate import simulate
from tests.support import functions


def test_marks_are_recorded_as_events() -> None:
    """Each has the mark's name, the instance and the message."""
    with simulate(functions.Front, name="front", seed=1) as sim:
        sim.serve(functions.Back, name="back")
        assert list(sim.client().map([b"x", b"y"], "front.marked", ordered=True)) == [b"x", b"y"]
        marks = [entry for entry in sim.cluster.recorder.entries if entry.kind is EntryKind.MARK]
    assert [(mark.detail, mark.instance, mark.sequence) for mark in marks] == [
        ("half-way", "front[0]", 0),
        ("half-way", "front[0]", 1),
    ]


def test_frozen_process_freezes_its_nested_client() -> None:
    """A nested call in progress waits for the thaw, like the rest of the process."""
    with simulate(functions.Front, name="front", seed=2) as sim:
        sim.serve(functions.Back, name="back", service_s=0.5)
        client = sim.client()
        sim.at(3.1, lambda: sim.freeze("front[0]", seconds=20))
        sim.run(3.0)
        assert client.call("front.ask", b"x") == b"front(back(x))"
        assert sim.now > 23


def test_nested_calls_are_deterministic() -> None:

    def hash_of(seed: int) -> str:
        with simulate(functions.Front, name="front", instances=2, seed=seed, service_s=0.002) as sim:
            sim.serve(functions.Back, name="back", instances=2, service_s=0.001)
            sim.when("handling", sim.crash, nth=24, who="front")
            client = sim.client()
            assert sorted(client.map([b"a"] * 16, "front.ask")) == [b"front(back(a))"] * 16
            assert sorted(client.map([b"a"] * 16, "front.aask")) == [b"front(back(a))"] * 16
            return sim.trace_hash

    assert hash_of(1) == hash_of(1) != hash_of(2)


def test_nested_call_from_an_unserved_object_raises() -> None:
    """It would otherwise wait for a cluster that it is not part of."""
    with pytest.raises(LookupError, match="this Front is not served"):
        functions.Front().ask(b"x")
