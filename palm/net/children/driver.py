"""Implements the parent's side of the worker protocol (protos/worker.proto) for one child process. The same code serves
every language, both in production and in the simulator.

Control messages travel over a socket, and two pipes track the progress of calls. The parent puts one byte in the first
pipe for each call, and the child must read one byte before it starts a call. The parent can therefore withdraw the
calls that have not begun, by reading the remaining bytes itself. The child writes each call's outcome to the second
pipe before it starts the next call. The child sends the parent one notification for many outcomes, because notifying
the parent is the most expensive part of reporting an outcome. Since the kernel holds the pipes' contents, the parent
can tell which calls have begun and ended even if the child is dead or busy.

`palm.net.children.shared_memory` replaces the pipes for child processes that support it. Concurrent calls use only
the socket.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from palm.core.message import STOPPED
from palm.errors import BadFrame
from palm.net.children.connection import CallCodec, ChildConnection
from palm.net.children.shared_memory import CallMemory
from palm.net.children.submitted_work import SubmittedWork
from palm.net.system import forks
from palm.ports.child import CallEnded, CancelCall, ChildMessages, Notice
from palm.runtime.user_code.envelope import Work
from palm.wire import worker
from palm.wire.worker_messages import (
    AdapterMessage,
    Cancelled,
    Finished,
    FunctionRequest,
    Logged,
    MessageRef,
    Native,
    Outcome,
    OutcomesReady,
    Progress,
    ServerDescription,
    StartFailure,
    Threw,
    WorkerMessage,
    WorkerReady,
    Yielded,
)

READ_BYTES = 1 << 20

BEGIN_TIMEOUT_S = 5.0
"""How many seconds the parent waits for a slow child process to begin a call. During this time, the parent does not
withdraw the calls that it has just sent to the child. The parent waits only if the previous set of calls was withdrawn
entirely, before the child had begun any call in that set.
"""


class Poller(Protocol):
    """The part of an asyncio event loop that watches descriptors."""

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> None: ...
    def remove_reader(self, fd: int, /) -> object: ...
    def add_writer(self, fd: int, callback: Callable[[], object], /) -> None: ...
    def remove_writer(self, fd: int, /) -> object: ...


class DriverEvents(Protocol):
    """The callbacks through which a `WorkerDriver` reports events."""

    def on_ready(self) -> None: ...

    def on_outcomes(self, outcomes: Sequence[Any], took_ns: int, is_done: bool) -> None:
        """Called with the outcomes of calls that have ended. If `is_done` is true, the child process is ready for more
        calls.
        """

    def on_message(self, message: AdapterMessage, context: Work | None) -> None:
        """Called when the child process has sent a request, a log line or a yielded result. `context` describes the
        message that the user's function was handling at the time, or is None if that is unknown.
        """

    def on_exiting(self, error: str) -> None:
        """Called when the child process will send nothing more and is expected to exit. `error` is non-empty if the
        process failed to start.
        """

    def on_violation(self, violation: str) -> None:
        """Called when the child process has violated the protocol and must be killed."""


class WorkerDriver:
    """Sends function calls to one child process and reads their outcomes, on behalf of a server instance.

    The driver never blocks. The code that creates the driver is responsible for starting and killing the process.
    """

    def __init__(self, poller: Poller, connection: ChildConnection, codec: CallCodec, events: DriverEvents) -> None:
        self._poller = poller
        self._connection = connection
        self._codec = codec
        self._events = events
        self.last_number = 0
        """The ID of the last `Work` message that was sent to the child. A `Work` message carries one or more calls."""
        self._work: SubmittedWork | None = None
        """The unfinished calls that the child process runs sequentially."""
        self._concurrent: dict[int, tuple[SubmittedWork, CallEnded]] = {}
        """The unfinished concurrent calls, keyed by the ID of the `Work` message that carried them."""
        self._is_cancellable = False
        self._reported_count = 0
        self._messages: deque[ChildMessages] = deque()
        """The messages that were sent to the child process and have no outcome yet, in order."""
        self._unreported_count = 0
        self._sizes: list[int] = []
        """The number of messages in each call. The list is empty if every call has exactly one message."""
        self._calls_submitted = 0
        self._memory: CallMemory | None = None
        self._began_no_call = False
        """Whether all of the child's previous calls were withdrawn before it could begin one."""
        self._begin_by = 0.0
        self._notice = Notice.NONE
        """The notice in the cancellation pipe, which holds that many bytes."""
        self._unsent = bytearray()
        self._unread = bytearray()
        self._outcomes = bytearray()

    def start(self) -> None:
        """Start reading from the child process, which must already be running."""
        connection = self._connection
        if connection.listener is not None:
            self._poller.add_reader(connection.listener.fileno(), self._accept)
        if connection.control_socket is not None:
            self._poller.add_reader(connection.control_socket.fileno(), self._receive)
        if connection.process is not None:  # the child's list of functions has already been read
            self.send(self._codec.init_message())

    def finish(self) -> None:
        """Report the remaining outcomes and messages of a process that has exited, and stop listening."""
        self._close_listener()
        if (control_socket := self._connection.control_socket) is not None:
            self._receive()
            self._poller.remove_reader(control_socket.fileno())
            self._poller.remove_writer(control_socket.fileno())
        self._read_outcomes()
        self._poller.remove_reader(self._connection.outcomes_reader)

    # -- calls --------------------------------------------------------------------------------------------------------

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        """See `palm.ports.child.Child.submit`."""
        self.last_number += 1
        self._work = SubmittedWork(self.last_number, function, messages, sizes)
        self._messages, self._sizes = deque(messages), list(sizes or ())
        self._unreported_count = sum(len(group.batch) for group in messages)
        self._calls_submitted = len(self._sizes) or self._unreported_count
        self._reported_count = 0
        if self._notice and self._connection.cancellation is not None:
            os.read(self._connection.cancellation[0], self._notice)
            self._notice = Notice.NONE
        self._begin_by = time.monotonic() + BEGIN_TIMEOUT_S
        if self._memory is None:
            os.write(self._connection.permits_writer, worker.GO * self._calls_submitted + worker.NO_MORE)
        else:
            self._memory.allow(self._calls_submitted)
        self.send(self._codec.encode_work(function, messages, sizes, self.last_number))

    def start_call(
        self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, ended: CallEnded
    ) -> CancelCall:
        """See `palm.ports.child.Child.start_call`."""
        self.last_number += 1
        work = SubmittedWork(self.last_number, function, messages, sizes)
        self._concurrent[work.number] = work, ended
        self.send(self._codec.encode_work(function, messages, sizes, work.number, concurrent=True))
        return partial(self._cancel, work)

    def withdraw_unstarted(self, *, is_alive: bool) -> int:
        """Withdraw the calls that the child process has not begun, and return how many were withdrawn."""
        self._read_outcomes()
        # A child process may take a long time to read large payloads. If its calls were always withdrawn during that
        # time, it would never run any of them.
        is_in_grace_period = self._began_no_call and is_alive and time.monotonic() < self._begin_by
        if self._memory is None:
            count = self._withdraw_from_pipe(is_in_grace_period)
        else:
            count = 0 if is_in_grace_period and not self._memory.begun_count() else self._memory.withdraw_unstarted()
        messages = sum(self._sizes.pop() for _ in range(count)) if self._sizes else count
        if messages > self._unreported_count:
            self._events.on_violation("it reported calls that it had not begun")
            return 0
        self._unreported_count -= messages
        return count

    def cancel(self, notice: Notice) -> None:
        """See `palm.ports.child.Child.cancel`."""
        if self._connection.cancellation is not None and notice > self._notice:
            os.write(self._connection.cancellation[1], bytes(notice - self._notice))
            self._notice = notice
        elif self._work is not None:
            self._cancel(self._work, notice)

    def _cancel(self, work: SubmittedWork, notice: Notice) -> None:
        if notice > work.notice:
            work.notice = notice
            if self._is_cancellable and work.includes_request:
                self.send(worker.encode_stop_request(work.number))
            if self._is_cancellable and notice >= Notice.CANCEL:
                self.send(worker.encode_cancel(work.number, interrupt=notice == Notice.INTERRUPT))

    def _withdraw_from_pipe(self, is_in_grace_period: bool) -> int:
        try:
            unclaimed = os.read(self._connection.permits_reader, READ_BYTES)
        except BlockingIOError:
            return 0
        count = unclaimed.count(worker.GO)
        if is_in_grace_period and count == self._calls_submitted:
            count = 0
        os.write(self._connection.permits_writer, unclaimed[count:])  # the child blocks until it reads the end marker
        return count

    def _read_outcomes(self, is_done: bool = False, took_ns: int = 0) -> None:
        try:
            while data := os.read(self._connection.outcomes_reader, READ_BYTES):
                self._outcomes += data
        except BlockingIOError:
            pass
        try:
            # The child writes outcomes to the pipe once the shared memory is full. Reading the pipe before the memory
            # ensures that no earlier outcome is missed.
            outcomes = self._decode(
                worker.decode_outcomes(self._outcomes, self._memory.read_outcomes() if self._memory else b"")
            )
        except BadFrame as error:
            self._events.on_violation(str(error))
            return
        if is_done and self._unreported_count:
            self._events.on_violation("it reported that it had finished without the outcomes of its last calls")
        elif is_done or outcomes:
            self._reported_count += len(outcomes)
            self._began_no_call = is_done and not self._reported_count
            if is_done:
                self._work = None
            self._events.on_outcomes(outcomes, took_ns, is_done)

    def _decode(self, outcomes: Sequence[Outcome]) -> Sequence[Any]:
        if not outcomes:
            return ()
        count = len(outcomes)
        if count > self._unreported_count or self._work is None:
            raise BadFrame("it reported calls that it was not given")
        self._unreported_count -= count
        batches: list[ChildMessages] = []
        while count:
            group = self._messages.popleft()
            size = len(group.batch)
            if size > count:
                self._messages.appendleft(group.slice(count, size))
                group = group.slice(0, count)
            batches.append(group)
            count -= len(group.batch)
        return self._convert_outcomes(self._work, batches, outcomes)

    def _convert_outcomes(
        self, work: SubmittedWork, batches: Sequence[ChildMessages], outcomes: Sequence[Outcome]
    ) -> Sequence[Any]:
        if work.has_seen_request:
            outcomes = [Threw(STOPPED, "", "", may_retry=False)] * len(outcomes)
        if work.notice >= Notice.CANCEL and self._is_cancellable:
            outcomes = [Cancelled() if isinstance(outcome, Threw) else outcome for outcome in outcomes]
        return self._codec.convert_outcomes(work.function, batches, outcomes)

    def _on_finished(self, finished: Finished) -> None:
        if finished.work not in self._concurrent:
            raise BadFrame("it reported a call that it was not given")
        work, ended = self._concurrent[finished.work]
        if len(finished.outcomes) != sum(len(group.batch) for group in work.messages):
            raise BadFrame("it did not report one outcome for each message of a call")
        del self._concurrent[finished.work]
        ended(self._convert_outcomes(work, work.messages, finished.outcomes), finished.took_ns)

    def _context(self, message: MessageRef | None) -> Work | None:
        """Return the context of the given message. If `message` is None, return the context of the message that the
        child process is handling now. Returns None if the child process has already finished all the calls that were
        sent together with the message.
        """
        if message is None:
            self._read_outcomes()
            return self._work.context(self._reported_count) if self._work and self._unreported_count else None
        if message.work in self._concurrent:
            return self._concurrent[message.work][0].context(message.position)
        return self._work.context(message.position) if self._work and self._work.number == message.work else None

    def _context_of_mark(self, line: Logged) -> Work | None:
        works = [self._work] if self._work else [work for work, _ in self._concurrent.values()]
        return next(filter(None, (work.find(line.job, line.sequence) for work in works)), None)

    # -- the socket ---------------------------------------------------------------------------------------------------

    def send(self, data: bytes = b"") -> None:
        """Send an encoded message to the child process, after any earlier data that did not fit into the socket's
        buffer.
        """
        control_socket = self._connection.control_socket
        assert control_socket is not None, "the process has connected"
        self._unsent += data
        try:
            while self._unsent:
                del self._unsent[: control_socket.send(self._unsent)]
        except BlockingIOError:
            self._poller.add_writer(control_socket.fileno(), self.send)
            return
        except OSError:
            self._unsent.clear()  # the child has exited; the code that started it handles that
        if control_socket.fileno() >= 0:
            self._poller.remove_writer(control_socket.fileno())

    def _accept(self) -> None:
        connection = self._connection
        assert connection.listener is not None
        try:
            accepted, _ = connection.listener.accept()
        except BlockingIOError:
            return
        forks.register_fd(accepted.fileno())
        connection.resources.callback(lambda: forks.close_fd(accepted.detach()))
        accepted.setblocking(False)
        if connection.control_socket is None:  # nothing is sent on further connections
            connection.control_socket = accepted
            self._poller.add_reader(accepted.fileno(), self._receive)

    def _close_listener(self) -> None:
        if self._connection.listener is not None:
            self._poller.remove_reader(self._connection.listener.fileno())
            self._connection.listener = None
        self._connection.startup_resources.close()

    def _receive(self) -> None:
        control_socket = self._connection.control_socket
        assert control_socket is not None
        is_open = False
        try:
            while data := control_socket.recv(READ_BYTES):
                self._unread += data
        except OSError as error:
            is_open = isinstance(error, BlockingIOError)
        try:
            for message in worker.decode_messages(self._unread):
                self._on_message(message)
        except BadFrame as error:
            self._events.on_violation(str(error))
        if not is_open:
            self._poller.remove_reader(control_socket.fileno())
            self._events.on_exiting("")

    def _on_message(self, message: WorkerMessage) -> None:
        match message:
            case OutcomesReady(is_done, took_ns, keep_reading):
                self._read_outcomes(is_done, took_ns)
                if keep_reading:
                    self._poller.add_reader(self._connection.outcomes_reader, self._read_outcomes)
                else:
                    self._poller.remove_reader(self._connection.outcomes_reader)
            case Finished():
                self._on_finished(message)
            case Native():
                self._events.on_message(message, None)
            case Logged():
                self._events.on_message(message, self._context_of_mark(message) if message.mark else None)
            case FunctionRequest() | Yielded() | Progress():
                self._events.on_message(message, self._context(message.message))
            case ServerDescription():
                self.send(self._codec.init_message())
            case WorkerReady(uses_shared_memory, is_cancellable):
                self._is_cancellable = is_cancellable
                self._memory = self._connection.memory if uses_shared_memory else None
                self._close_listener()
                self._events.on_ready()
            case StartFailure(reason):
                self._events.on_exiting(reason)
