"""Processes that run functions of an instance, in any language. They speak protos/worker.proto.

Beside the words that both say are two pipes. From one the process takes a byte before each call, and its instance takes
back what is left. To the other it writes each outcome before it begins the next call, and rings once for many, as to
wake the instance costs more than all the rest. So the kernel knows what has begun and what has ended, also when the
process is dead, and whatever it is at. Where the process can share memory, `palm.net.children.shared_memory` does the
same.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Protocol

from palm.errors import BadFrame
from palm.net.children.shared_memory import CallMemory
from palm.net.system import forks
from palm.ports.child import ChildMessages, Parent
from palm.wire import worker

READ = 1 << 20

LEAVE_S = 5.0
"""A process that has closed its socket, or said that it cannot start, ends by itself within that time."""

BEGIN_S = 5.0
"""One that was late to begin what it had before may take as long for the next."""


class Process(Protocol):
    """As much of a `subprocess.Popen` as is asked for."""

    @property
    def pid(self) -> int: ...
    @property
    def returncode(self) -> int | None: ...
    def poll(self) -> int | None: ...
    def kill(self) -> None: ...
    def wait(self, timeout: float | None = None) -> int: ...


@dataclass(slots=True, kw_only=True)
class ChildConnection:
    """The descriptors between an instance and one child process, and how the process learns of its own ends."""

    words: socket.socket | None = None
    process: Process | None = None
    """One that is there, and has said what it offers; None: it is to be started."""
    listener: socket.socket | None = None
    """Where the process connects, if it does not have the other end of `words` from the beginning."""
    put: int
    take: int
    """Where its turns are written, and taken back."""
    ended: int
    """Where outcomes are read."""
    memory: CallMemory | None = None
    """In place of these three, where the process can use it."""
    open: ExitStack
    """Closes all of it."""
    theirs: ExitStack
    """Closes what is there until the process is ready, and has its ends."""
    arguments: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    passed: tuple[int, ...] = ()


class LanguageAdapter(Protocol):
    """Encodes and decodes what the instance and a child process of one language tell each other."""

    def join(self) -> ChildConnection:
        """Make the connection for a process that is about to start."""
        ...

    def birth(self) -> bytes: ...

    def work(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> bytes: ...

    def judged(
        self, function: str, given: Sequence[ChildMessages], outcomes: Sequence[worker.Outcome]
    ) -> Sequence[Any]:
        """As `palm.runtime.user_code.runner` makes them of what a function did."""
        ...

    def heard(self, word: worker.Own, parent: Parent, say: Callable[[bytes], None]) -> None:
        """What only some of them say. `say` answers."""
        ...


class ChildProcess:
    """`palm.ports.child.Child`. Belongs to the event loop that it is made on."""

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], adapter: LanguageAdapter, parent: Parent
    ) -> None:
        self.name = "process"
        self._loop = asyncio.get_running_loop()
        self._adapter = adapter
        self._parent = parent
        self._function = ""
        self._messages: deque[ChildMessages] = deque()
        """Those that it was given last and has not told of, the next one first."""
        self._left = 0
        """How many these are."""
        self._sizes: list[int] = []
        """For how many of them each call was; empty: for one."""
        self._given = 0
        """How many calls it was given last."""
        self._has_told = False
        """Of one of them."""
        self._memory: CallMemory | None = None
        """What the process uses in place of the pipes."""
        self._was_late = False
        """What it was given before was all taken back, and then it was ready to begin."""
        self._begins_by = 0.0
        """Until then (loop time) one that was late keeps what it has."""
        self._unsent = bytearray()
        self._read = bytearray()
        self._outcomes = bytearray()
        """What has come of the next ones."""
        self._why = ""
        self._killed = False
        self._process: asyncio.subprocess.Process | _Adopted | None = None
        self._life = self._loop.create_task(self._live(command, environment))

    def give(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        self._function, self._messages, self._sizes = function, deque(messages), list(sizes or ())
        self._left = sum(len(one.sequences) for one in messages)
        self._given = len(self._sizes) or self._left
        self._has_told = False
        self._begins_by = self._loop.time() + BEGIN_S
        if self._memory is None:
            os.write(self._ties.put, worker.GO * self._given + worker.NO_MORE)
        else:
            self._memory.allow(self._given)
        self._say(self._adapter.work(function, messages, sizes))

    def take_back(self) -> int:
        self._hear_ended()
        # One that has begun nothing takes its time, as it may with large payloads: else it would never have them.
        keeps_all = self._was_late and not self._is_gone and self._loop.time() < self._begins_by
        if self._memory is None:
            count = self._take_turns(keeps_all)
        else:
            count = 0 if keeps_all and not self._memory.begun() else self._memory.take_back()
        messages = sum(self._sizes.pop() for _ in range(count)) if self._sizes else count
        if messages > self._left:
            self._fail("it told of calls that it had not begun")
            return 0
        self._left -= messages
        return count

    def _take_turns(self, keeps_all: bool) -> int:
        try:
            left = os.read(self._ties.take, READ)
        except BlockingIOError:
            return 0
        count = left.count(worker.GO)
        if keeps_all and count == self._given:
            count = 0
        os.write(self._ties.put, left[count:])  # it waits for the end of that
        return count

    @property
    def _is_gone(self) -> bool:
        return self._process is not None and self._process.returncode is not None

    def kill(self) -> None:
        self._killed = True
        if self._process is not None and not self._is_gone:
            self._process.kill()

    def end(self) -> None:
        self._say(worker.end())

    async def _live(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        try:
            self._ties = ties = self._adapter.join()
        except OSError as error:
            self._parent.died(f"cannot be made: {error}")
            return
        with ties.open, ties.theirs:
            self._parent.died(await self._lived(command, environment, ties))

    async def _lived(self, command: Sequence[str], environment: Mapping[str, str], ties: ChildConnection) -> str:
        """How it ended."""
        if ties.process is not None:
            self._process = _Adopted(ties.process)
            self._say(self._adapter.birth())
        else:
            try:
                # In a session of its own: Ctrl-C is the parent's, which ends its children in its own order.
                self._process = await asyncio.create_subprocess_exec(
                    *command,
                    *ties.arguments,
                    pass_fds=ties.passed,
                    env={**environment, **ties.environment},
                    stdin=asyncio.subprocess.DEVNULL,
                    start_new_session=True,
                )
            except OSError as error:
                return f"cannot be made: {error}"
        self.name = f"process {self._process.pid}"
        if self._killed:
            self._process.kill()
        if ties.listener is not None:
            self._loop.add_reader(ties.listener, self._accept, ties.listener)
        if ties.words is not None:
            self._listen()
        code = await self._process.wait()
        try:
            os.killpg(self._process.pid, signal.SIGKILL)  # what its code has started, and has not ended
        except ProcessLookupError:
            pass
        self._has_met()
        if ties.words is not None:
            self._hear()
            self._loop.remove_reader(ties.words)
            self._loop.remove_writer(ties.words)
        self._hear_ended()
        self._loop.remove_reader(ties.ended)
        return self._why or cause(code)

    def _has_met(self) -> None:
        """Nothing more is needed for that."""
        if self._ties.listener is not None:
            self._loop.remove_reader(self._ties.listener)
            self._ties.listener = None
        self._ties.theirs.close()

    def _fail(self, why: str) -> None:
        self._why = self._why or f"was ended: {why}"
        self.kill()

    def _leaves(self) -> None:
        """It says nothing more, and ends, or is made to."""
        assert self._ties.words is not None
        self._loop.remove_reader(self._ties.words)
        self._loop.call_later(LEAVE_S, self._fail, "it had closed its socket")

    # -- words --------------------------------------------------------------------------------------------------------

    def _accept(self, listener: socket.socket) -> None:
        try:
            one, _ = listener.accept()
        except BlockingIOError:
            return
        forks.keep_fd(one.fileno())
        self._ties.open.callback(lambda: forks.close(one.detach()))
        one.setblocking(False)
        if self._ties.words is None:
            self._ties.words = one
            self._listen()

    def _listen(self) -> None:
        assert self._ties.words is not None
        self._loop.add_reader(self._ties.words, self._hear)

    def _say(self, words: bytes) -> None:
        self._unsent += words
        self._send()

    def _send(self) -> None:
        assert self._ties.words is not None, "it has said that it is ready"
        try:
            while self._unsent:
                del self._unsent[: self._ties.words.send(self._unsent)]
        except BlockingIOError:
            self._loop.add_writer(self._ties.words, self._send)
            return
        except OSError:
            self._unsent.clear()  # it is gone, and `died` is about to say so
        self._loop.remove_writer(self._ties.words)

    def _hear(self) -> None:
        assert self._ties.words is not None
        try:
            while data := self._ties.words.recv(READ):
                self._read += data
            self._leaves()
        except BlockingIOError:
            pass
        except OSError:
            self._leaves()
        try:
            for word in worker.heard(self._read):
                self._heard(word)
        except BadFrame as error:
            self._fail(str(error))

    def _heard(self, word: worker.Said) -> None:
        match word:
            case worker.Ring(over, took_ns, more):
                self._hear_ended(over, took_ns)
                if more:
                    self._loop.add_reader(self._ties.ended, self._hear_ended)
                else:
                    self._loop.remove_reader(self._ties.ended)
            case worker.Native() | worker.FunctionRequest() | worker.Logged():
                self._adapter.heard(word, self._parent, self._say)
            case worker.Offers():
                self._say(self._adapter.birth())
            case worker.WorkerReady(shares):
                self._memory = self._ties.memory if shares else None
                self._has_met()
                self._parent.ready()
            case worker.Failed(why):
                self._why = f"did not start: {why}"
                self._leaves()

    # -- outcomes -----------------------------------------------------------------------------------------------------

    def _hear_ended(self, over: bool = False, took_ns: int = 0) -> None:
        """`over`: it can be given more. `took_ns`: what has ended took so long."""
        try:
            while data := os.read(self._ties.ended, READ):
                self._outcomes += data
        except BlockingIOError:
            pass
        try:
            # Where the memory is full, the pipe has the rest: so it is read first, and stands behind.
            outcomes = self._judged(worker.ended(self._outcomes, self._memory.ended() if self._memory else b""))
        except BadFrame as error:
            self._fail(str(error))
            return
        if over and self._left:
            self._fail("it said that it was through, and had told nothing of its last calls")
        elif over or outcomes:
            self._has_told |= bool(outcomes)
            self._was_late = over and not self._has_told
            self._parent.ended(outcomes, took_ns, over=over)

    def _judged(self, outcomes: Sequence[worker.Outcome]) -> Sequence[Any]:
        if not outcomes:
            return ()
        count = len(outcomes)
        if count > self._left:
            raise BadFrame("it told of calls that it was not given")
        self._left -= count
        given: list[ChildMessages] = []
        while count:
            one = self._messages.popleft()
            size = len(one.sequences)
            if size > count:
                self._messages.appendleft(one.part(count, size))
                one = one.part(0, count)
            given.append(one)
            count -= len(one.sequences)
        return self._adapter.judged(self._function, given, outcomes)


class _Adopted:
    """A process that this event loop has not started, as one that it has."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self.pid = process.pid
        self.kill = process.kill

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    async def wait(self) -> int:
        loop, ended = asyncio.get_running_loop(), asyncio.Event()

        def wait() -> None:
            self._process.wait()
            try:
                loop.call_soon_threadsafe(ended.set)
            except RuntimeError:
                pass  # the loop is closed, and nobody waits

        threading.Thread(target=wait, name="palm-child", daemon=True).start()
        await ended.wait()
        return self._process.wait()


def cause(code: int) -> str:
    """How a process has ended, after its name."""
    if code < 0:
        return f"was killed by {signal.Signals(-code).name}"
    return f"exited with code {code}"
