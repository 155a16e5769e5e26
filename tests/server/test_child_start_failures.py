"""When an instance can no longer start child processes, other instances run its messages."""

from __future__ import annotations

import os
import socket
from typing import ClassVar

import pytest

import palm
from palm import ButterflyServer, Client, RegisteredServer, WaitTimeout
from palm.testing.simulate import simulate


class Breakable(RegisteredServer):
    broken: ClassVar[set[str]] = set()
    """The hosts on which children fail to start."""

    def on_start(self):
        if socket.gethostname() in self.broken:
            os._exit(3)

    @palm.function(process=True)
    def where(self, message):
        """Return the host name. The first child that gets `break` dies, and breaks its host."""
        if message == b"break" and not self.broken:
            self.broken.add(socket.gethostname())
            os._exit(4)
        return socket.gethostname().encode()


class BreakableWorkers(ButterflyServer):
    broken, on_start, where = Breakable.broken, Breakable.on_start, Breakable.where


class BreakableSink(palm.SinkServer):
    join = "order"
    broken, on_start, where = Breakable.broken, Breakable.on_start, Breakable.where


class Stage(RegisteredServer):
    def passes(self, message):
        return message


def hosts(client: Client, route: list[str], *, once: bool = False) -> set[str]:
    """Run 20 messages, and return the hosts that ran them."""
    ran = [result.decode() for result in client.submit(client.job([b""] * 20, route, at_most_once=once))]
    assert len(ran) == 20
    return set(ran)


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(
    "kind, route",
    [
        (Breakable, ["breakable.where"]),
        (Breakable, ["stage.passes", "breakable.where"]),
        (BreakableWorkers, ["breakable.where"]),
    ],
    ids=["instance", "later-stage", "worker"],
)
def test_messages_move_to_another_instance(kind: type[Breakable], route: list[str], once: bool) -> None:
    Breakable.broken.clear()
    with simulate(kind, name="breakable", seed=5, instances=2) as sim:
        sim.serve(Stage, name="stage")
        client = sim.client(timeout=100)
        begin = sim.now
        list(client.map([b"break"] * 20, route))
        assert hosts(client, route, once=once).isdisjoint(Breakable.broken)
        assert sim.now - begin < 5, "others waited for a child that does not start"


def test_messages_that_cannot_move_wait_for_a_child() -> None:
    """In an ordered sink, the messages have already taken their turn."""
    Breakable.broken.clear()

    def repair() -> None:
        Breakable.broken.clear()
        Breakable.broken.add("elsewhere")

    with simulate(BreakableSink, name="breakable", seed=5) as sim:
        sim.at(3, repair)
        assert list(sim.client(timeout=60).map([b"break", b"", b""], "breakable.where")) == [b"breakable[0]"] * 3
        assert sim.now > 3


def test_instance_gets_work_again_once_a_child_starts() -> None:
    Breakable.broken.clear()
    with simulate(Breakable, name="breakable", seed=5) as sim:
        client = sim.client(timeout=4)
        with pytest.raises(WaitTimeout, match="starting a child process"):
            client.call("breakable.where", b"break")
        Breakable.broken.clear()
        assert hosts(sim.client(timeout=60), ["breakable.where"]) == {"breakable[0]"}
