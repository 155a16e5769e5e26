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
from palm.scenario.sources import CodeRef
from palm.sim.history import EntryKind
from palm.sim.recorder import Recorder
from palm.testbed.channel import Channel
from palm.testbed.config import ProcessConfig
from palm.testbed.disk import set_disk_full

REPLY_TIMEOUT_S = 10.0


@dataclass(eq=False, slots=True)
class InstanceSlot:
    """One instance of a server, across all of its restarts. This class also represents client processes, for which
    `server` is empty.
    """

    server: str
    index: int
    machine: str
    upgraded: CodeRef | None = None
    """The server class to use at this instance's next start, if an upgrade has replaced that of the scenario."""
    disk_is_full: bool = False
    current: RunProcess | None = None
    starts: int = 0

    @property
    def name(self) -> str:
        return f"{self.server}[{self.index}]" if self.server else f"client@{self.machine}"

    @property
    def is_up(self) -> bool:
        return self.current is not None and self.current.is_up

    @property
    def is_draining(self) -> bool:
        return self.current is not None and self.current.is_draining

    def fill_disk(self, full: bool) -> None:
        self.disk_is_full = full
        if self.current is not None and self.current.is_up:
            set_disk_full(self.current.process.pid, full)


class RunProcess:
    """One operating system process of a server instance or client, together with the scenario runner's connection to
    that process. `config` is the process's configuration.
    """

    def __init__(self, slot: InstanceSlot, config: ProcessConfig, processes: ForkServer, log: Path) -> None:
        self.slot = slot
        self.peer = Peer(config.peers[0])
        self.config = config
        self.socket, child_end = socket.socketpair()
        self.socket.setblocking(False)
        with child_end, open(log, "ab") as file:
            self.process = processes.start([child_end.fileno(), file.fileno()])
        self.channel: Channel | None = None
        self.is_up = True
        self.is_draining = False
        self.is_frozen = False
        self.on_clean_exit: Callable[[], None] | None = None
        """A callback that is called when the process has exited cleanly."""
        self.ready = asyncio.Event()
        self.start_ns: int | None = None
        """The start time of the test run (CLOCK_MONOTONIC), as sent to this process. The value is None if the process
        has not yet been told to start.
        """
        self.failures = 0
        """The number of the process's registry calls that have failed."""
        self.views: list[dict[str, list[str]]] = []
        """The server instances that the process has discovered in the registry, by server name. The list has one such
        mapping for each client or server instance that runs in the process.
        """
        self.replies: asyncio.Queue[list[Any]] = asyncio.Queue()
        self.listener: asyncio.Task[None] | None = None
        self._log = log

    def send(self, **message: Any) -> None:
        if self.channel is not None and self.is_up:
            self.channel.send(**message)

    async def query(self, command: str, argument: object) -> list[Any]:
        """Send a query to the process under test and return its answer. Raises HarnessError on timeout."""
        self.send(**{command: argument})
        try:
            return await asyncio.wait_for(self.replies.get(), REPLY_TIMEOUT_S)
        except TimeoutError:
            raise HarnessError(
                f"{self.slot.name} did not answer the query {command!r} within {REPLY_TIMEOUT_S:g} s"
            ) from None

    def start_at(self, start_ns: int) -> None:
        """Tell the process to start its server or clients as soon as it is ready."""
        self.start_ns = start_ns
        if self.ready.is_set():
            self.send(start=start_ns)

    def freeze(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        self.is_frozen = True

    def thaw(self) -> None:
        self.process.send_signal(signal.SIGCONT)
        self.is_frozen = False

    def record_event(self, kind: EntryKind, recorder: Recorder) -> None:
        """Record an event about this process in the run's history."""
        recorder.add(kind, server=self.slot.server, instance=self.slot.name, detail=self.peer)

    def last_output(self) -> str:
        return self._log.read_text(errors="replace")[-600:].strip() or "no output"
