"""The scenario runner's records of the server instances under test, and of the processes that run each instance across
restarts.
"""

from __future__ import annotations

import asyncio
import signal
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Callable

from palm.core.message import Peer
from palm.errors import HarnessError
from palm.net.children.fork_server import ForkServer
from palm.real.channel import Channel
from palm.real.disk import fill
from palm.real.orders import Orders
from palm.sim.history import EntryKind
from palm.sim.recorder import Recorder

ANSWER_TIMEOUT_S = 10.0


@dataclass(eq=False, slots=True)
class InstanceSlot:
    """One instance of a server, across all of its restarts. A client process also has a slot, in which `server` is
    empty.
    """

    server: str
    index: int
    place: str
    upgraded: tuple[str, str] | None = None
    """The file and server class to run the next time that this instance starts, if an upgrade has replaced the ones in
    the scenario file.
    """
    disk_is_full: bool = False
    life: RunProcess | None = None
    lives: int = 0

    @property
    def name(self) -> str:
        return f"{self.server}[{self.index}]" if self.server else f"client@{self.place}"

    @property
    def is_up(self) -> bool:
        return self.life is not None and self.life.is_up

    @property
    def leaves(self) -> bool:
        return self.life is not None and self.life.leaves

    def fill_disk(self, full: bool) -> None:
        self.disk_is_full = full
        if self.life is not None and self.life.is_up:
            fill(self.life.process.pid, full)


class RunProcess:
    """One operating system process of a server instance or client, together with the scenario runner's connection to
    that process. `orders` is the process's configuration.
    """

    def __init__(self, place: InstanceSlot, orders: Orders, processes: ForkServer, log: Path) -> None:
        self.place = place
        self.peer = Peer(orders.peers[0])
        self.orders = orders
        self.end, theirs = socket.socketpair()
        self.end.setblocking(False)
        with theirs, open(log, "ab") as file:
            self.process = processes.start([theirs.fileno(), file.fileno()])
        self.channel: Channel | None = None
        self.is_up = True
        self.leaves = False
        self.frozen = False
        self.then: Callable[[], None] | None = None
        """A callback that is called when the process has exited cleanly."""
        self.ready = asyncio.Event()
        self.start_ns: int | None = None
        """The start time of the test run (CLOCK_MONOTONIC), as sent to the process, or None if the process has not been
        told to start.
        """
        self.failures = 0
        """The number of the process's registry calls that have failed."""
        self.views: list[dict[str, list[str]]] = []
        """The server instances that the process has discovered in the registry, by server name. The list has one entry
        for each client or server instance in the process.
        """
        self.answers: asyncio.Queue[list[str]] = asyncio.Queue()
        self.listener: asyncio.Task[None] | None = None
        self._log = log

    def send(self, **words: Any) -> None:
        if self.channel is not None and self.is_up:
            self.channel.send(**words)

    async def ask(self, word: str, what: object) -> list[str]:
        """Send a query to the process under test and return its answer. Raises HarnessError on timeout."""
        self.send(**{word: what})
        try:
            return await asyncio.wait_for(self.answers.get(), ANSWER_TIMEOUT_S)
        except TimeoutError:
            raise HarnessError(
                f"{self.place.name} did not answer the query {word!r} within {ANSWER_TIMEOUT_S:g} s"
            ) from None

    def go(self, start_ns: int) -> None:
        """Tell the process to start its server or clients as soon as it is ready."""
        self.start_ns = start_ns
        if self.ready.is_set():
            self.send(go=start_ns)

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        self.frozen = True

    def thaw(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.frozen = False

    def note(self, kind: EntryKind, recorder: Recorder) -> None:
        """Record an event about this process in the run's history."""
        recorder.add(kind, server=self.place.server, instance=self.place.name, detail=self.peer)

    def last_output(self) -> str:
        return self._log.read_text(errors="replace")[-600:].strip() or "no output"
