"""Speaks the worker protocol (protos/worker.proto) with one child process, in any language, real or simulated.

Control messages travel over a socket. There are also two pipes. The process reads a byte from the first pipe before
each call, so the instance can withdraw calls that have not begun. It writes each outcome to the second pipe before it
starts the next call, and notifies the instance only once for many outcomes, because notifying is the most expensive
step. The kernel thus knows which calls have begun and ended, even if the process is dead or busy.
`palm.net.children.shared_memory` replaces the pipes for processes that support it.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from palm.errors import BadFrame
from palm.net.children.connection import CallCodec, ChildConnection
from palm.net.children.shared_memory import CallMemory
from palm.net.system import forks
from palm.ports.child import ChildMessages
from palm.wire import worker

READ_BYTES = 1 << 20

BEGIN_TIMEOUT_S = 5.0
"""How long a process may take to begin a call, if all of its previous calls were withdrawn before it began one."""


class Poller(Protocol):
    """The part of an asyncio event loop that watches descriptors."""

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> None: ...
    def remove_reader(self, fd: int, /) -> object: ...
    def add_writer(self, fd: int, callback: Callable[[], object], /) -> None: ...
    def remove_writer(self, fd: int, /) -> object: ...


class DriverEvents(Protocol):
    """The callbacks through which a `WorkerDriver` reports events."""

    def on_ready(self) -> None: ...

    def on_outcomes(self, outcomes: Sequence[Any], took_ns: int, over: bool) -> None:
        """Called when calls have ended. If `over` is true, the process is ready for more calls."""
        ...

    def on_message(self, message: worker.Own) -> None:
        """Called when the child process has sent a request or a log line."""
        ...

    def on_silence(self, error: str) -> None:
        """Called when the child process will send nothing more and should exit. `error` is set if it could not
        start.
        """
        ...

    def on_violation(self, what: str) -> None:
        """Called when the child process has violated the protocol and must be killed."""
        ...


class WorkerDriver:
    """The instance's end of the protocol. It never blocks, and leaves starting and killing the process to its owner."""

    def __init__(self, poller: Poller, connection: ChildConnection, codec: CallCodec, events: DriverEvents) -> None:
        self._poller = poller
        self._connection = connection
        self._codec = codec
        self._events = events
        self._function = ""
        self._messages: deque[ChildMessages] = deque()
        """The messages that the process was given and has not reported on, in order."""
        self._messages_left = 0
        self._sizes: list[int] = []
        """The number of messages in each call. Empty if each call has one."""
        self._calls_given = 0
        self._has_reported = False
        """Whether the process has reported an outcome for its present calls."""
        self._memory: CallMemory | None = None
        self._was_late = False
        """Whether all of the child's previous calls were withdrawn before it could begin one."""
        self._begin_by = 0.0
        self._is_cancelled = False
        self._unsent = bytearray()
        self._unread = bytearray()
        self._outcomes = bytearray()

    def start(self) -> None:
        """Begin to listen to the process, which must have been started."""
        connection = self._connection
        if connection.listener is not None:
            self._poller.add_reader(connection.listener.fileno(), self._accept)
        if connection.words is not None:
            self._poller.add_reader(connection.words.fileno(), self._receive)
        if connection.process is not None:  # its list of functions has already been read
            self.send(self._codec.init_message())

    def finish(self) -> None:
        """Report the remaining outcomes and messages of a process that has exited, and stop listening."""
        self._close_listener()
        if (words := self._connection.words) is not None:
            self._receive()
            self._poller.remove_reader(words.fileno())
            self._poller.remove_writer(words.fileno())
        self._read_outcomes()
        self._poller.remove_reader(self._connection.ended)

    # -- calls --------------------------------------------------------------------------------------------------------

    def give(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        """See `palm.ports.child.Child.give`."""
        self._function, self._messages, self._sizes = function, deque(messages), list(sizes or ())
        self._messages_left = sum(len(one.sequences) for one in messages)
        self._calls_given = len(self._sizes) or self._messages_left
        self._has_reported = False
        if self._is_cancelled and self._connection.cancellation is not None:
            self._is_cancelled = False
            os.read(self._connection.cancellation[0], 1)
        self._begin_by = time.monotonic() + BEGIN_TIMEOUT_S
        if self._memory is None:
            os.write(self._connection.put, worker.GO * self._calls_given + worker.NO_MORE)
        else:
            self._memory.allow(self._calls_given)
        self.send(self._codec.work(function, messages, sizes))

    def take_back(self, *, is_alive: bool) -> int:
        """Withdraw the calls that have not begun, and return their number."""
        self._read_outcomes()
        # A process may need long to read large payloads. If they were always withdrawn, it would never run any.
        keeps_all = self._was_late and is_alive and time.monotonic() < self._begin_by
        if self._memory is None:
            count = self._take_turns(keeps_all)
        else:
            count = 0 if keeps_all and not self._memory.begun() else self._memory.take_back()
        messages = sum(self._sizes.pop() for _ in range(count)) if self._sizes else count
        if messages > self._messages_left:
            self._events.on_violation("it reported calls that it had not begun")
            return 0
        self._messages_left -= messages
        return count

    def cancel(self) -> None:
        """See `palm.ports.child.Child.cancel`."""
        if self._connection.cancellation is not None and not self._is_cancelled:
            self._is_cancelled = True
            os.write(self._connection.cancellation[1], b"\0")

    def _take_turns(self, keeps_all: bool) -> int:
        try:
            left = os.read(self._connection.take, READ_BYTES)
        except BlockingIOError:
            return 0
        count = left.count(worker.GO)
        if keeps_all and count == self._calls_given:
            count = 0
        os.write(self._connection.put, left[count:])  # the process waits for the final byte
        return count

    def _read_outcomes(self, over: bool = False, took_ns: int = 0) -> None:
        try:
            while data := os.read(self._connection.ended, READ_BYTES):
                self._outcomes += data
        except BlockingIOError:
            pass
        try:
            # The pipe continues where the memory is full. It was read first, so no outcome in between is missed.
            outcomes = self._decode(worker.ended(self._outcomes, self._memory.ended() if self._memory else b""))
        except BadFrame as error:
            self._events.on_violation(str(error))
            return
        if over and self._messages_left:
            self._events.on_violation("it reported that it had finished without the outcomes of its last calls")
        elif over or outcomes:
            self._has_reported |= bool(outcomes)
            self._was_late = over and not self._has_reported
            self._events.on_outcomes(outcomes, took_ns, over)

    def _decode(self, outcomes: Sequence[worker.Outcome]) -> Sequence[Any]:
        if not outcomes:
            return ()
        count = len(outcomes)
        if count > self._messages_left:
            raise BadFrame("it reported calls that it was not given")
        self._messages_left -= count
        given: list[ChildMessages] = []
        while count:
            one = self._messages.popleft()
            size = len(one.sequences)
            if size > count:
                self._messages.appendleft(one.part(count, size))
                one = one.part(0, count)
            given.append(one)
            count -= len(one.sequences)
        return self._codec.judged(self._function, given, outcomes)

    # -- the socket ---------------------------------------------------------------------------------------------------

    def send(self, data: bytes = b"") -> None:
        """Send an encoded message, after anything that did not fit into the socket earlier."""
        words = self._connection.words
        assert words is not None, "the process has connected"
        self._unsent += data
        try:
            while self._unsent:
                del self._unsent[: words.send(self._unsent)]
        except BlockingIOError:
            self._poller.add_writer(words.fileno(), self.send)
            return
        except OSError:
            self._unsent.clear()  # the process has exited, which its owner is about to notice
        if words.fileno() >= 0:
            self._poller.remove_writer(words.fileno())

    def _accept(self) -> None:
        connection = self._connection
        assert connection.listener is not None
        try:
            accepted, _ = connection.listener.accept()
        except BlockingIOError:
            return
        forks.keep_fd(accepted.fileno())
        connection.open.callback(lambda: forks.close(accepted.detach()))
        accepted.setblocking(False)
        if connection.words is None:  # nothing is sent on further connections
            connection.words = accepted
            self._poller.add_reader(accepted.fileno(), self._receive)

    def _close_listener(self) -> None:
        if self._connection.listener is not None:
            self._poller.remove_reader(self._connection.listener.fileno())
            self._connection.listener = None
        self._connection.theirs.close()

    def _receive(self) -> None:
        words = self._connection.words
        assert words is not None
        is_open = False
        try:
            while data := words.recv(READ_BYTES):
                self._unread += data
        except OSError as error:
            is_open = isinstance(error, BlockingIOError)
        try:
            for message in worker.decode_messages(self._unread):
                self._on_message(message)
        except BadFrame as error:
            self._events.on_violation(str(error))
        if not is_open:
            self._poller.remove_reader(words.fileno())
            self._events.on_silence("")

    def _on_message(self, message: worker.Said) -> None:
        match message:
            case worker.Ring(over, took_ns, more):
                self._read_outcomes(over, took_ns)
                if more:
                    self._poller.add_reader(self._connection.ended, self._read_outcomes)
                else:
                    self._poller.remove_reader(self._connection.ended)
            case worker.Native() | worker.FunctionRequest() | worker.Logged():
                self._events.on_message(message)
            case worker.Offers():
                self.send(self._codec.init_message())
            case worker.WorkerReady(shares):
                self._memory = self._connection.memory if shares else None
                self._close_listener()
                self._events.on_ready()
            case worker.Failed(why):
                self._events.on_silence(why)
