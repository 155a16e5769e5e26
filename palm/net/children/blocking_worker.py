"""Runs a worker process for the simulator, which waits for each call while simulated time is stopped.

The protocol is that of `palm.net.children.driver`, as in production. Only the waiting differs: a small blocking loop
takes the place of asyncio's.
"""

from __future__ import annotations

import select
import socket
import subprocess
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from palm.core.message import Peer
from palm.errors import StartFailed
from palm.net.children.connection import Process
from palm.net.children.driver import WorkerDriver
from palm.net.children.external import SOCKET, begun, connect, start_process
from palm.net.children.process import cause
from palm.ports.child import ChildMessages
from palm.wire import worker

END_S = 10.0
"""How long a process may take to clean up and exit."""


HOST = "PALM_PROGRAM_HOST"
"""The environment variable with the socket path of a test runner that can run server programs in its own process, so
that its debugger works.
"""


class Guest:
    """A server program that runs inside the test runner's process, and ends when this connection closes. See
    `ProgramHost.java`.
    """

    def __init__(self, words: socket.socket) -> None:
        self._words = words
        self.pid = 0
        self.returncode: int | None = None

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._words.settimeout(timeout)
            try:
                self._words.recv(1)
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired("the program", timeout or 0) from None
            except OSError:
                pass
            self.kill()
        return 0

    def kill(self) -> None:
        self.returncode = 0
        self._words.close()


def started(command: Sequence[str], environment: Mapping[str, str]) -> Process:
    """Start the server program. If a test runner such as JUnit offers to run it in its own process, for debugging, use
    that. Otherwise start a subprocess.
    """
    if host := environment.get(HOST):
        words = socket.socket(socket.AF_UNIX)
        words.connect(host)
        wanted = "\0".join((environment[SOCKET], *command)).encode()
        words.sendall(len(wanted).to_bytes(4, "big") + wanted)
        if words.recv(1) == b"\1":
            return Guest(words)
        words.close()
    return start_process(command, environment)


class WorkerDied(Exception):
    """The worker process exited during a call. The text says how, as in "exited with code 7"."""


class _BlockingPoller:
    """Implements `palm.net.children.driver.Poller`."""

    def __init__(self) -> None:
        self._callbacks: dict[tuple[int, int], Callable[[], object]] = {}

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> None:
        self._callbacks[fd, select.POLLIN] = callback

    def remove_reader(self, fd: int, /) -> None:
        self._callbacks.pop((fd, select.POLLIN), None)

    def add_writer(self, fd: int, callback: Callable[[], object], /) -> None:
        self._callbacks[fd, select.POLLOUT] = callback

    def remove_writer(self, fd: int, /) -> None:
        self._callbacks.pop((fd, select.POLLOUT), None)

    def run_once(self) -> None:
        """Wait until a descriptor is ready, and run the callbacks of those that are."""
        poll = select.poll()  # `select.select` is limited to 1,024 descriptors
        for fd, _ in self._callbacks:
            poll.register(fd, sum(event for other, event in self._callbacks if other == fd))
        for fd, events in poll.poll():
            for event in (select.POLLIN, select.POLLOUT):
                if events & (event | select.POLLHUP | select.POLLERR) and (fd, event) in self._callbacks:
                    self._callbacks[fd, event]()


class BlockingWorker:
    """A worker process that runs one call at a time. Raises BadRequest if the program does not define a server.

    It implements `CallCodec` and `DriverEvents` for its `WorkerDriver`. Outcomes are returned as the process sent them,
    because the simulator validates them itself.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        there = begun(command, environment, started)
        self.offers = there.offers
        self._process = there.process
        self._connection = connect(there)
        self._poller = _BlockingPoller()
        self._driver = WorkerDriver(self._poller, self._connection, self, self)
        self._birth = b""
        self._is_ready = False
        self._outcomes: list[worker.Outcome] = []
        self._events: deque[worker.FunctionRequest | worker.Logged | list[worker.Outcome]] = deque()
        self._is_silent = False
        self._start_error = ""
        self._violation = ""

    def begin(self, server: str, instance: Peer, max_payload_bytes: int) -> None:
        """Tell the process to create its server. Raises WorkerDied or StartFailed."""
        self._birth = worker.encode_init(server, instance, max_payload_bytes)
        self._driver.start()
        self._run_until(lambda: self._is_ready)
        self._events.clear()

    def give(self, function: str, call: Sequence[ChildMessages]) -> None:
        """Start one call for these messages. Follow it with `next_event`."""
        self._driver.give(function, call, [len(call)])

    def next_event(self) -> worker.FunctionRequest | worker.Logged | list[worker.Outcome]:
        """Wait for the call's next request or log line, or finally for its outcomes. Raises WorkerDied."""
        self._run_until(lambda: bool(self._events))
        return self._events.popleft()

    def answer(self, reply: bytes) -> None:
        """Reply to a `FunctionRequest`."""
        self._driver.send(reply)

    def end(self) -> None:
        """Tell the process to clean up and exit, and wait for that."""
        self._driver.send(worker.end())
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(END_S)
        self.kill()

    def kill(self) -> None:
        """Kill the process immediately. It is safe to call this repeatedly."""
        self._process.kill()
        self._process.wait()
        self._connection.theirs.close()
        self._connection.open.close()

    def _run_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            if self._start_error:
                raise StartFailed(self._start_error)
            if self._violation or self._is_silent:
                raise WorkerDied(self._violation or self._describe_exit())
            self._poller.run_once()

    def _describe_exit(self) -> str:
        try:
            return cause(self._process.wait(END_S))
        except subprocess.TimeoutExpired:
            return "closed its socket"

    # -- called by the driver -----------------------------------------------------------------------------------------

    def init_message(self) -> bytes:
        return self._birth

    def work(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> bytes:
        return worker.work(function, messages, sizes)

    def judged(
        self, function: str, given: Sequence[ChildMessages], outcomes: Sequence[worker.Outcome]
    ) -> Sequence[worker.Outcome]:
        return outcomes

    def on_ready(self) -> None:
        self._is_ready = True

    def on_outcomes(self, outcomes: Sequence[worker.Outcome], took_ns: int, over: bool) -> None:
        self._outcomes += outcomes
        if over:
            self._events.append(self._outcomes)
            self._outcomes = []

    def on_message(self, message: worker.Own) -> None:
        if isinstance(message, worker.FunctionRequest | worker.Logged):
            self._events.append(message)

    def on_silence(self, error: str) -> None:
        self._is_silent = True
        self._start_error = self._start_error or error

    def on_violation(self, what: str) -> None:
        self._violation = f"was ended: {what}"
