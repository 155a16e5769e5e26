"""The main loop of a Python child process. `palm.net.children.python` implements the parent process's side of the
protocol.

The child process runs user code on its main thread, unless calls share the process. The parent process sends the
heartbeats and renews the etcd lease, so slow user code cannot delay either.
"""

from __future__ import annotations

import asyncio
import fcntl
import inspect
import logging
import os
import pickle
import select
import signal
import socket
import sys
import termios
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from logging.handlers import QueueHandler
from queue import SimpleQueue
from typing import Any, NamedTuple

from palm.errors import location_in
from palm.net.children.progress_sender import ProgressSender
from palm.net.children.python import pack_outcome, unpack_messages
from palm.net.system import forks
from palm.net.threads.own_threads import mark_own_thread
from palm.ports.child import Notice
from palm.runtime.children.server import ChildServer, is_question
from palm.runtime.logs.extras import text_of
from palm.runtime.logs.logged_exception import exception_of, log_exception
from palm.runtime.logs.repair import with_repair
from palm.runtime.logs.ring import log_to_parent, restore_logging
from palm.runtime.user_code.envelope import CURRENT
from palm.runtime.user_code.lifecycle.hooks import Hook, lifecycle_of
from palm.runtime.user_code.log_fields import add_log_fields
from palm.wire import worker
from palm.wire.worker_messages import Native, OutcomesReady, ServerDescription, StartFailure, WorkerReady

_SIGNALS = (signal.SIGINT, signal.SIGTERM)

NOTIFY_INTERVAL_NS = 2_000_000
"""The longest time that the child process waits before it notifies its parent of calls that have finished."""

MAX_PENDING_BYTES = 32 << 10
"""The maximum number of bytes that the child writes to the results pipe before notifying the parent process that there
are results to read. Writing more could fill the pipe and block the child.
"""


AfterCall = Callable[[int], None]
"""A callback that receives the duration (ns) of each function call."""


class ParentChannel:
    """Sends control messages from a child process to its parent, the server instance. This class is thread-safe."""

    def __init__(self, control_socket: socket.socket) -> None:
        self._control_socket = control_socket
        self._lock = threading.Lock()

    def send_event(self, event: str, *arguments: object) -> None:
        self.send(Native(pickle.dumps((event, *arguments), pickle.HIGHEST_PROTOCOL)))

    def send(
        self,
        message: ServerDescription | WorkerReady | OutcomesReady | StartFailure | Native,
    ) -> None:
        self.send_frame(worker.encode_message(message))

    def send_frame(self, frame: bytes) -> None:
        with self._lock:
            self._control_socket.sendall(frame)


class ChildPipes(NamedTuple):
    """The file descriptors that a child process inherits from its parent.

    Attributes:
        control_socket: The socket for control messages.
        permits_reader: The pipe from which the child reads one byte before each call. Reading the byte claims the call.
        outcomes_writer: The pipe to which the child writes the outcome of each call.
        parent_alive: A pipe that closes when the parent process exits.
        cancelled: A pipe that holds as many bytes as the running call's `Notice`.
    """

    control_socket: int
    permits_reader: int
    outcomes_writer: int
    parent_alive: int
    cancelled: int


class ChildMain:
    """The child process's side of the protocol between a server instance and its workers.

    This class reads the child's configuration from the parent process, creates the server object, and runs function
    calls until the parent stops the child or exits.
    """

    def __init__(self, pipes: ChildPipes) -> None:
        for fd in pipes:
            os.set_inheritable(fd, False)
        _exit_with_parent(pipes.parent_alive)
        self._keeps_logging = False
        """Whether the server's log handlers run in this process, as a Django project's do, and not in the parent."""
        forks.install_hooks(self._reset_after_fork, _SIGNALS)
        control_socket = socket.socket(fileno=pipes.control_socket)
        control_socket.setblocking(True)  # a parent that gevent has patched creates it non-blocking
        self.channel = ParentChannel(control_socket)
        self._progress = ProgressSender(partial(self.channel.send_event, "progress"))
        self._commands = worker.decode_commands(_read_frames(control_socket))
        self._cancelled = pipes.cancelled
        self._permits_reader = pipes.permits_reader
        self._outcomes_writer = pipes.outcomes_writer
        self._pending_bytes = self._notified_at = 0
        """The number of bytes written since the parent was last notified, and the time of that notification. The stored
        time is also set to the current time when the parent sends a new set of calls.
        """
        self.channel.send(ServerDescription("", "", ()))
        init = next(self._commands)
        assert init is not None, "the first command initializes the child"
        self._config, self._level, self.settings = pickle.loads(init[3])

    def fail(self, error: BaseException) -> int:
        """Report a startup error to the parent, and return the exit code."""
        location = location_in("".join(traceback.format_exception(error)))
        self.channel.send(StartFailure(f"{type(error).__name__}: {error}" + f" ({location})" * bool(location)))
        return 1

    def serve(self, make_server: Callable[[], object], after: AfterCall | None = None) -> int:
        """Create the server object by calling `make_server`, run the calls that the parent process sends, and return
        the exit code.
        """
        try:
            server = make_server()
            logging.root.setLevel(self._level)
            self._keeps_logging = getattr(server, "_palm_keeps_logging", False)
            handler = (_HandledLogHandler if self._keeps_logging else _ParentLogHandler)(self.channel)
            log_to_parent(handler, keep_others=self._keeps_logging)
            on_begin = partial(self.channel.send_event, "started") if self._config.reports_starts else None
            yields = partial(self.channel.send_event, "yielded")
            on_cleanup = partial(self.channel.send_event, "cleanup")
            child_server = ChildServer(
                server,
                self._config,
                time.monotonic_ns,
                yields=yields,
                begins=on_begin,
                on_cleanup=on_cleanup,
                on_progress=self._progress.add,
                on_lost_types=partial(self.channel.send_event, "lost_types"),
            )
            if child_server.has_catalog:
                self.channel.send_event("loaded")
                child_server.catalog.check()
            lifecycle = lifecycle_of(server)
            _run_hook(lifecycle.on_start)
            # Replace any handlers that `on_start` has added, because the parent has them too.
            log_to_parent(handler, keep_others=self._keeps_logging)
        except (Exception, SystemExit) as error:  # any error in user code is a startup failure
            return self.fail(error)

        threads = {
            name: ThreadPoolExecutor(options.concurrency, "palm-call", initializer=mark_own_thread)
            for name, options in child_server.options.items()
            if (options.concurrency or 1) > 1
        }
        commands = self._commands
        if threads and child_server.has_catalog:
            commands = self._commands_for_main_thread(child_server, threads)
            threads = {}
        try:
            self.channel.send(WorkerReady())
            for command in commands:
                if command is None:
                    break
                if not command[0]:
                    self._run_calls(child_server, after, *command[1:])
                elif command[1] in threads:
                    threads[command[1]].submit(self._run_shared_call, child_server, *command)
                else:
                    self._run_shared_call(child_server, *command)
                del command  # hold no payload while waiting for the next
            else:
                return 1  # the parent process has exited
        except OSError:
            return 1
        try:
            _run_hook(lifecycle.on_stop)
        except (Exception, SystemExit) as error:  # an exception must not prevent the exit
            log_exception(logging.getLogger("palm.server"), error, "on_stop raised")
        return 0

    def _commands_for_main_thread(
        self, child_server: ChildServer, threads: Mapping[str, ThreadPoolExecutor]
    ) -> Iterator[Any]:
        """Return the commands, except for the shared calls. Another thread starts those, even during a slow import."""
        for_main_thread: SimpleQueue[Any] = SimpleQueue()

        def read() -> None:
            try:
                with suppress(OSError):  # the parent process has exited
                    for command in self._commands:
                        if command and command[0] and not is_question(unpack_messages(*command[2:])[0]):
                            threads[command[1]].submit(self._run_shared_call, child_server, *command)
                        else:
                            for_main_thread.put(command)
                        del command  # hold no payload while waiting for the next
            finally:
                for_main_thread.put(EOFError)

        threading.Thread(target=read, name="palm-commands", daemon=True).start()
        return iter(for_main_thread.get, EOFError)

    def _run_calls(
        self, child_server: ChildServer, after: AfterCall | None, function: str, payloads: list[bytes], rest: bytes
    ) -> None:
        """Run the calls that the parent process has sent, skipping any that the parent withdraws before they start."""
        self._notified_at = time.monotonic_ns()
        messages, sizes = unpack_messages(payloads, rest)
        items = (item for group in messages for item in child_server.items(group, self._read_notice))
        size = iter(sizes or ())
        while self._claim_call():
            call = list(islice(items, next(size, 1)))
            began = time.monotonic_ns() if after else 0
            outcomes = child_server.run(function, call)
            if forks.is_child:
                forks.exit_with_outcome(outcomes)
            self._progress.flush()
            restore_logging()
            if after:
                after(time.monotonic_ns() - began)
            self._write_outcome(worker.encode_outcomes([pack_outcome(outcome) for outcome in outcomes]))
            if time.monotonic_ns() - self._notified_at > NOTIFY_INTERVAL_NS:
                self._notify()
        self._notify(is_done=True)

    def _run_shared_call(
        self, child_server: ChildServer, number: int, function: str, payloads: list[bytes], rest: bytes
    ) -> None:
        """Run one call of a function with `shares_process`. Such a call is not told when it is cancelled."""
        began = time.monotonic_ns()
        try:
            call = [
                item
                for group in unpack_messages(payloads, rest)[0]
                for item in child_server.items(group, lambda: Notice.NONE)
            ]
            outcomes = child_server.run(function, call)
            if forks.is_child:
                forks.exit_with_outcome(outcomes)
            self._progress.flush()
            restore_logging()
            packed = [pack_outcome(outcome) for outcome in outcomes]
            self.channel.send_frame(worker.encode_finished(number, packed, time.monotonic_ns() - began))
        except BaseException:  # a thread pool would swallow it, and the parent would wait forever
            traceback.print_exc()
            forks.flush_and_exit(1)

    def _reset_after_fork(self) -> None:
        """Reset the signal handlers in a process that user code has forked, and make that process log to stderr. It
        cannot log through the control socket, because two processes must not write to the same socket.
        """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        log_to_parent(None, keep_others=self._keeps_logging)

    def _read_notice(self) -> int:
        """Return the number of bytes in the cancellation pipe. Only the parent removes them."""
        return int.from_bytes(fcntl.ioctl(self._cancelled, termios.FIONREAD, bytes(4)), sys.byteorder)

    def _claim_call(self) -> bool:
        while True:
            try:
                return os.read(self._permits_reader, 1) == worker.GO
            except BlockingIOError:  # the parent is withdrawing calls, and will then refill the pipe
                select.select([self._permits_reader], [], [])

    def _write_outcome(self, outcome: bytes) -> None:
        """Write a call's outcome to the results pipe. The parent reads the pipe when this child process next sends it a
        notification, or when this child process dies.
        """
        size = len(outcome)
        if self._pending_bytes + size > MAX_PENDING_BYTES:
            self._notify(keep_reading=size > MAX_PENDING_BYTES)
        self._pending_bytes += size
        written = os.write(self._outcomes_writer, outcome)
        while written < len(outcome):
            written += os.write(self._outcomes_writer, memoryview(outcome)[written:])

    def _notify(self, *, is_done: bool = False, keep_reading: bool = False) -> None:
        now = time.monotonic_ns()
        self.channel.send(OutcomesReady(is_done, now - self._notified_at, keep_reading))
        self._pending_bytes, self._notified_at = 0, now


def _read_frames(control_socket: socket.socket) -> Iterator[bytes]:
    stream = control_socket.makefile("rb")
    while len(size := stream.read(worker.PREFIX_BYTES)) == worker.PREFIX_BYTES:
        yield stream.read(int.from_bytes(size, "big"))


def _exit_with_parent(parent_alive: int) -> None:
    """Arrange for this process group to be killed when the parent's end of the pipe `parent_alive` closes.

    On systems that support it, the kernel sends the kill signal, so the process is killed even while user code holds
    the GIL.
    """
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(parent_alive, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(parent_alive, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(parent_alive, fcntl.F_SETFL, os.O_ASYNC)
        _kill_if_closed(parent_alive, 0)  # the pipe may already be closed
    else:
        threading.Thread(target=_kill_if_closed, args=(parent_alive,), name="palm-tether", daemon=True).start()


def _kill_if_closed(parent_alive: int, timeout_s: float | None = None) -> None:
    if select.select([parent_alive], [], [], timeout_s)[0]:
        os.killpg(os.getpgrp(), signal.SIGKILL)


def _run_hook(hook: Hook | None) -> None:
    if hook is not None:
        CURRENT.set(None)  # otherwise the hook would inherit the deadline of the last message
        result = hook()
        if inspect.isawaitable(result):
            asyncio.run(_awaited(result))


async def _awaited(result: Any) -> None:
    await result


class _ParentLogHandler(QueueHandler):
    """Makes log records picklable and sends them to the parent."""

    def __init__(self, channel: ParentChannel) -> None:
        super().__init__(channel)  # type: ignore[arg-type]  # only used by `enqueue`

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        return with_repair(self._prepare, record)

    def _prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        exception = exception_of(record)  # read the exception before `prepare` converts it to text
        add_log_fields(record)  # the parent does not know the current message
        prepared: logging.LogRecord = super().prepare(record)
        prepared.__dict__["palm_thrown"] = exception
        return prepared

    def enqueue(self, record: logging.LogRecord) -> None:
        channel: Any = self.queue
        record.__dict__ |= {name: _picklable(value) for name, value in vars(record).items()}
        channel.send_event("logged", record)


def _picklable(value: object) -> object:
    """Return the value, or its text if it would not reach the parent."""
    if value is None or type(value) in (str, int, float):
        return value
    try:
        pickle.loads(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
    except Exception:  # a user's class may raise anything
        return text_of(value)
    return value


class _HandledLogHandler(_ParentLogHandler):
    """Sends the parent a record that this process's own handlers deal with, for the instance's log buffer only."""

    def _prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        # Leave out the user's extra attributes, which may not be picklable.
        fields = {name: value for name, value in vars(record).items() if name.startswith("palm_")}
        fields |= {"name": record.name, "levelno": record.levelno, "created": record.created}
        return logging.makeLogRecord(fields | {"msg": self.format(record), "palm_is_handled": True})
