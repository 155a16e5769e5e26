"""A process in another language that is given one call at a time, by somebody who waits for the end of each.

The simulator's world stands still meanwhile. `palm.net.children.process` has those that run beside their instance.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

from palm.core.message import Peer
from palm.errors import StartFailed
from palm.net.children.external import ENDED, SOCKET, TURNS, begun, start_process
from palm.net.children.process import READ, Process, cause
from palm.ports.child import ChildMessages
from palm.wire import worker

END_S = 10.0
"""How long one may take that ends in good order."""


HOST = "PALM_PROGRAM_HOST"
"""The variable that names the socket of somebody who runs programs in his own process, so that a debugger has them."""


class Guest:
    """A program in the process of its host: it ends where the connection does. See `ProgramHost.java`."""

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
    """By the host, where there is one who takes it."""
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
    """The process did, in its call. The text says how: "exited with code 7"."""


class BlockingWorker:
    """`offers` is what the program serves. BadRequest says why it serves nothing."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        there = begun(command, environment, started)
        self.offers = there.offers
        self._process, self._words = there.process, there.words
        self._read = bytearray()
        self._said: deque[worker.Said] = deque()
        """Words that were read, and that nobody has heard yet."""
        self._outcomes = bytearray()
        self._opened = ExitStack()
        self._opened.callback(there.end)
        self._words.settimeout(None)
        for name in (TURNS, ENDED):
            os.mkfifo(there.path + name)
        self._turns = os.open(there.path + TURNS, os.O_RDWR)
        self._opened.callback(os.close, self._turns)
        self._ended = os.open(there.path + ENDED, os.O_RDWR | os.O_NONBLOCK)
        self._opened.callback(os.close, self._ended)
        self._speaks = select.poll()  # `select.select` knows no more than 1,024 descriptors
        for descriptor in (self._words.fileno(), self._ended):
            self._speaks.register(descriptor, select.POLLIN)

    def begin(self, server: str, instance: Peer, max_payload_bytes: int) -> None:
        """Before its first call. Raises Died, or StartFailed with what it says."""
        self._say(worker.birth(server, instance, max_payload_bytes))
        while not isinstance(word := self._next(), worker.WorkerReady):
            if isinstance(word, worker.Failed):
                raise StartFailed(word.why)

    def give(self, function: str, call: Sequence[ChildMessages]) -> None:
        """Have it make one call for those messages; `heard` says what comes of it."""
        os.write(self._turns, worker.GO + worker.NO_MORE)
        self._say(worker.work(function, call, [len(call)]))

    def answer(self, word: bytes) -> None:
        """To the last `Ask` that was heard."""
        self._say(word)

    def heard(self) -> worker.FunctionRequest | worker.Logged | list[worker.Outcome]:
        """What the function says next, and at last what came of each message. Raises Died."""
        while True:
            word = self._next()
            if isinstance(word, worker.FunctionRequest | worker.Logged):
                return word
            if isinstance(word, worker.Ring) and word.over:
                self._hear_outcomes()
                return worker.ended(self._outcomes)

    def end(self) -> None:
        """Have it clean up, and wait for that."""
        self._say(worker.end())
        try:
            self._process.wait(END_S)
        except subprocess.TimeoutExpired:
            pass
        self.kill()

    def kill(self) -> None:
        """End it at once. Harmless when it has ended."""
        self._opened.close()

    def _say(self, word: bytes) -> None:
        try:
            self._words.sendall(word)
        except OSError:
            pass  # it is gone, and whoever listens next learns how

    def _next(self) -> worker.Said:
        """Outcomes are read meanwhile, as their pipe holds little."""
        while not self._said:
            readable = [descriptor for descriptor, _ in self._speaks.poll()]
            if self._ended in readable:
                self._hear_outcomes()
            if self._words.fileno() in readable:
                data = self._words.recv(READ)
                if not data:
                    raise WorkerDied(self._how())
                self._read += data
                self._said.extend(worker.heard(self._read))
        return self._said.popleft()

    def _how(self) -> str:
        try:
            return cause(self._process.wait(END_S))
        except subprocess.TimeoutExpired:
            return "closed its socket"

    def _hear_outcomes(self) -> None:
        try:
            while data := os.read(self._ended, READ):
                self._outcomes += data
        except BlockingIOError:
            pass
