"""When an instance can no longer start child processes, other instances run its messages."""

from __future__ import annotations

import os
import socket
from typing import ClassVar

import pytest

import palm
from palm import ButterflyServer, Client, RegisteredServer, WaitTimeout
from palm.testing.simulate import simulate


class Lame(RegisteredServer):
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


class LameWorkers(ButterflyServer):
    broken, on_start, where = Lame.broken, Lame.on_start, Lame.where


class LameSink(palm.SinkServer):
    join = "order"
    broken, on_start, where = Lame.broken, Lame.on_start, Lame.where


class Stage(RegisteredServer):
    def passes(self, message):
        return message


def hosts(client: Client, route: list[str], *, once: bool = False) -> set[str]:
    """Run 40 messages, and return the hosts that ran them."""
    ran = [one.decode() for one in client.submit(client.job([b""] * 40, route, at_most_once=once))]
    assert len(ran) == 40
    return set(ran)


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(
    "kind, route",
    [(Lame, ["lame.where"]), (Lame, ["stage.passes", "lame.where"]), (LameWorkers, ["lame.where"])],
    ids=["instance", "later-stage", "worker"],
)
def test_messages_move_to_another_instance(kind: type[Lame], route: list[str], once: bool) -> None:
    Lame.broken.clear()
    with simulate(kind, name="lame", seed=5, instances=2) as sim:
        sim.serve(Stage, name="stage")
        client = sim.client(timeout=100)
        begin = sim.now
        list(client.map([b"break"] * 20, route))
        assert hosts(client, route, once=once).isdisjoint(Lame.broken)
        assert sim.now - begin < 5, "others waited for a child that does not start"


def test_messages_that_cannot_move_wait_for_a_child() -> None:
    """In an ordered sink, the messages have already taken their turn."""
    Lame.broken.clear()

    def repair() -> None:
        Lame.broken.clear()
        Lame.broken.add("elsewhere")

    with simulate(LameSink, name="lame", seed=5) as sim:
        sim.at(3, repair)
        assert list(sim.client(timeout=60).map([b"break", b"", b""], "lame.where")) == [b"lame[0]"] * 3
        assert sim.now > 3


def test_instance_gets_work_again_once_a_child_starts() -> None:
    Lame.broken.clear()
    with simulate(Lame, name="lame", seed=5) as sim:
        client = sim.client(timeout=4)
        with pytest.raises(WaitTimeout, match="starting a child process"):
            client.call("lame.where", b"break")
        Lame.broken.clear()
        assert hosts(sim.client(timeout=60), ["lame.where"]) == {"lame[0]"}
