"""Simulated child processes that are slow to start or fail to start."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from itertools import pairwise
from typing import ClassVar

import pytest

import palm
from palm import Client, HandlerFailed, RegisteredServer
from palm.testing.simulate import Simulation, simulate


class Starts(RegisteredServer):
    """A server whose processes share the startup times of the next children (None for a crash), and a log of their
    starts.
    """

    takes: ClassVar[list[float | None]] = []
    started: ClassVar[list[float]] = []

    def on_start(self):
        self.started.append(time.monotonic())
        takes_s = self.takes.pop(0) if self.takes else 0
        if takes_s is None:
            os._exit(3)
        time.sleep(takes_s)

    @palm.function(process=True, concurrency=2)
    def naps(self, message):
        time.sleep(float(message))
        return message

    @palm.function(process=True, timeout=0.2)
    def overruns(self, message):
        time.sleep(float(message))
        return message


@pytest.fixture
def sim() -> Iterator[Simulation]:
    Starts.takes[:] = Starts.started[:] = []
    with simulate(Starts, name="starts", seed=5) as made:
        yield made


def lose_a_child(client: Client) -> None:
    """Kill a child through a timeout. Its replacement starts at once."""
    with pytest.raises(HandlerFailed, match="ran longer than its timeout"):
        client.call("starts.overruns", b"9")


def pauses() -> list[int]:
    """Return the seconds between the starts of the instance's children."""
    return [int(after - before) for before, after in pairwise(Starts.started[2:])]


def test_timed_out_child_does_not_block_later_messages(sim: Simulation) -> None:
    client = sim.client()
    client.call("starts.overruns", b"0")
    began = sim.now
    lose_a_child(client)
    assert client.call("starts.overruns", b"0") == b"0" and sim.now - began < 1


def test_instance_fails_to_start_if_its_first_child_does() -> None:
    """This is like an exception in `on_start`."""
    Starts.takes[:] = [0, None]
    with simulate(Starts, name="starts", seed=5) as sim:
        sim.run(5)
        assert "starts does not start: its child process " in str(sim.instance("starts[0]").refused)


def test_idle_child_that_dies_is_replaced(sim: Simulation) -> None:
    client = sim.client()
    client.call("starts.naps", b"0")
    host = sim.instance("starts[0]").host
    assert host is not None
    host._attached[-1].crash()
    sim.run(1)
    assert client.call("starts.naps", b"0", deadline=5) == b"0"


def test_busy_child_ends_with_its_instance(sim: Simulation) -> None:
    """The instance reports the child's call as its own, and allows it the usual drain time."""
    client, other = sim.client(), sim.client()
    results = client.submit(client.job([b"100"], "starts.naps"))
    sim.run(5)
    assert other.call("starts.naps", b"0") == b"0"
    [standing] = other.survey()
    assert standing.state == "busy" and float(standing.detail.split()[3]) > 4
    sim.drain("starts[0]")
    sim.run(32)
    assert not sim.instance("starts[0]").is_up
    results.close()


def test_finished_call_does_not_keep_the_instance_busy(sim: Simulation) -> None:
    """Other short calls are still running."""
    client, other = sim.client(), sim.client()
    results = client.submit(client.job([b"3", *[b"0.4"] * 20], "starts.naps"))
    sim.run(1.7)
    assert other.survey()[0].state == "busy"
    sim.run(2)
    assert other.survey()[0].state == "working"
    assert len(list(results)) == 21


def test_child_within_its_limits_is_not_killed(sim: Simulation) -> None:
    """This holds during a long call, and long after startup."""
    client = sim.client()
    client.call("starts.naps", b"0")
    assert client.call("starts.naps", b"1.3", deadline=1.8) == b"1.3"
    sim.run(100)
    assert client.call("starts.naps", b"0") == b"0" and len(Starts.started) == 2


def test_frozen_child_is_replaced(sim: Simulation) -> None:
    """The next child runs the waiting message."""
    client = sim.client(timeout=60)
    lose_a_child(client)
    host = sim.instance("starts[0]").host
    assert host is not None
    host._attached[-1].freeze()
    assert client.call("starts.naps", b"0") == b"0"
    assert sim.instance("starts[0]").children == 3


def test_child_may_start_as_slowly_as_earlier_ones(sim: Simulation) -> None:
    """The first child has no limit, but a slow start is logged. Later ones get three times as long as it took."""
    Starts.takes[:] = [0, 40, 100]
    client = sim.client(timeout=400)
    lose_a_child(client)
    assert client.call("starts.naps", b"0") == b"0"
    assert sim.instance("starts[0]").children == 2
    assert b"child process starts[0]/child-1 is still starting after 30 s" in client.call("starts._log_query", b"")


def test_startup_timeout_grows_for_a_slower_child(sim: Simulation) -> None:
    Starts.takes[:] = [0, 0, *[70] * 3]
    client = sim.client(timeout=400)
    lose_a_child(client)
    assert client.call("starts.naps", b"0") == b"0"
    assert pauses() == [30, 61]


def test_crashing_children_are_restarted_with_backoff(sim: Simulation) -> None:
    """This holds even while another child is working."""
    Starts.takes[:] = [0, 0, *[None] * 5]
    assert len(list(sim.client(timeout=400).map([b"1"] * 30, "starts.naps"))) == 30
    assert pauses() == [0, 1, 2, 4, 8]
