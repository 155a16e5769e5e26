"""Starts worker processes written in languages other than Python, and translates their protocol messages for the server
instance.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import subprocess
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import Any, NamedTuple

from palm.core.effect import Invoke
from palm.core.message import Status
from palm.errors import BadFrame, BadRequest
from palm.net.background_tasks import BackgroundTasks
from palm.net.children.connection import ChildConnection, Process
from palm.net.children.process import describe_exit
from palm.net.children.progress_sender import PAUSE_S
from palm.net.children.shared_memory import CallMemory
from palm.net.children.submitted_work import SubmittedWork
from palm.net.system import forks
from palm.net.system.temp_folder import locked_temp_folder
from palm.ports.child import ChildConfig, ChildMessages, LoadFailed, Parent
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.log_fields import task_id_of
from palm.runtime.user_code.nested_calls import NestedCalls
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.runtime.user_code.results.routing import RefusedResult
from palm.runtime.user_code.runner import Raised, Rerun
from palm.wire import worker
from palm.wire.worker_messages import (
    BAD_PAYLOAD,
    AdapterMessage,
    CallResults,
    Cancelled,
    Expired,
    FunctionRequest,
    Logged,
    Native,
    Outcome,
    Progress,
    ServerDescription,
    StartFailure,
    Threw,
    Yielded,
)

SOCKET_VARIABLE = "PALM_WORKER"
"""The name of the environment variable that tells a worker process which Unix socket to connect to."""

TURNS_SUFFIX = ".turns"
ENDED_SUFFIX = ".ended"
SHARED_SUFFIX = ".shared"
"""Suffixes that are appended to the worker's socket path to name its two FIFOs and its shared memory file."""

START_TIMEOUT_S = 30.0

RequestHandler = Callable[[FunctionRequest], Awaitable[bytes]]
"""A function that executes a worker's request on behalf of the current message, and returns the encoded reply."""


class StartedWorker(NamedTuple):
    """A worker process that has reported its functions and is waiting to be initialized. The process exits when its
    control socket (`control_socket`) is closed.
    """

    offers: ServerDescription
    process: Process
    path: str
    listener: socket.socket
    control_socket: socket.socket
    opened: ExitStack
    """Closes all of the worker's resources except the control socket `control_socket`."""

    def end(self) -> None:
        """Kill a worker process that turned out not to be needed, and release its resources."""
        self.process.kill()
        self.process.wait()
        self.control_socket.close()
        self.opened.close()


StartProcess = Callable[[Sequence[str], Mapping[str, str]], Process]
"""A function that starts a command with the given environment."""


def start_process(command: Sequence[str], environment: Mapping[str, str]) -> Process:
    return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)


def start_worker(
    command: Sequence[str], environment: Mapping[str, str], start: StartProcess = start_process
) -> StartedWorker:
    """Start a worker program and read its list of functions. Raises BadRequest if the program does not define a
    server, and its subclass LoadFailed if another attempt may succeed.
    """
    with ExitStack() as opened:
        try:
            path, listener = _create_listener(opened)
            listener.settimeout(0.05)
            process = start(command, {**environment, SOCKET_VARIABLE: path})
        except OSError as error:
            raise BadRequest(f"{command[0]} cannot be started: {error.strerror}") from error
        try:
            description, control_socket = _receive_description(listener, process, command[0])
        except BaseException:  # including Ctrl-C, which would otherwise leave the process running
            process.kill()
            process.wait()
            raise
        return StartedWorker(description, process, path, listener, control_socket, opened.pop_all())


def _create_listener(opened: ExitStack) -> tuple[str, socket.socket]:
    """Create a listening socket in a private directory, and return its path and the socket."""
    path = os.path.join(opened.enter_context(locked_temp_folder()), "worker")
    listener = opened.enter_context(socket.socket(socket.AF_UNIX))
    listener.bind(path)
    listener.listen()
    return path, listener


def _receive_description(
    listener: socket.socket, process: Process, name: str
) -> tuple[ServerDescription, socket.socket]:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        code = process.poll()
        try:
            control_socket, _ = listener.accept()
        except TimeoutError:
            if code is not None:
                # Java and Node exit with 1 for every uncaught error, so only a clean exit is certain to repeat.
                raise (LoadFailed if code else BadRequest)(
                    f"{name} {describe_exit(code)} before it listed its functions "
                    f"(a worker process connects to ${SOCKET_VARIABLE})"
                ) from None
            continue
        control_socket.settimeout(START_TIMEOUT_S)
        buffer = bytearray()
        try:
            while data := control_socket.recv(1 << 16):
                buffer += data
                for message in worker.decode_messages(buffer):
                    if isinstance(message, ServerDescription):
                        return message, control_socket
                    if isinstance(message, StartFailure):  # as when a constructor cannot reach its database
                        raise LoadFailed(f"{name} has no server: {message.reason}")
        except TimeoutError:
            raise LoadFailed(f"{name} did not list its functions within {START_TIMEOUT_S:g} s") from None
        raise LoadFailed(f"{name} closed its socket before it listed its functions")
    raise LoadFailed(f"{name} did not connect to ${SOCKET_VARIABLE} within {START_TIMEOUT_S:g} s")


def create_connection(started: StartedWorker | None) -> ChildConnection:
    """Create the socket and FIFOs for a worker process. `started` is the running process, or None if the process has
    yet to start.

    The worker opens the socket and FIFOs by path instead of inheriting them. The worker may be started by a wrapper
    script, and such a script may not pass on file descriptors.
    """
    with ExitStack() as opened, ExitStack() as startup_resources:
        if started is None:
            path, listener = _create_listener(startup_resources)
        else:
            path, listener = started.path, started.listener
            startup_resources.push(started.opened)
            started.control_socket.setblocking(False)
            forks.register_fd(started.control_socket.fileno())
            opened.callback(lambda: forks.close_fd(started.control_socket.detach()))
        listener.setblocking(False)
        for name in (TURNS_SUFFIX, ENDED_SUFFIX):
            os.mkfifo(path + name)
        permits = os.open(path + TURNS_SUFFIX, os.O_RDWR | os.O_NONBLOCK)
        opened.callback(os.close, permits)
        outcomes_reader = os.open(path + ENDED_SUFFIX, os.O_RDONLY | os.O_NONBLOCK)
        opened.callback(os.close, outcomes_reader)
        memory = None
        with suppress(OSError):  # shared memory is optional, and the FIFOs are the fallback
            memory = opened.enter_context(closing(CallMemory(path + SHARED_SUFFIX)))
        return ChildConnection(
            control_socket=None if started is None else started.control_socket,
            process=None if started is None else started.process,
            listener=listener,
            permits_writer=permits,
            permits_reader=permits,
            outcomes_reader=outcomes_reader,
            memory=memory,
            resources=opened.pop_all(),
            startup_resources=startup_resources.pop_all(),
            environment={SOCKET_VARIABLE: path},
        )


class ExternalAdapter:
    """The `palm.net.children.connection.LanguageAdapter` for every language except Python."""

    def __init__(self, config: ChildConfig, answer: RequestHandler, db: str, started: StartedWorker | None) -> None:
        """Create the adapter. `db` is the server's data directory, or "" if it has none. `started` is a worker process
        that is already running, or None.
        """
        self._started = started
        self._config = config
        self._handle_request = answer
        self._db = db
        self._requests = BackgroundTasks()
        self._outcomes = Outcomes(config, {}, time.monotonic_ns)
        self._nested_calls: defaultdict[str, NestedCalls] = defaultdict(NestedCalls)
        """The calls of each function, for all its messages together, because each request has a new `Work`."""

    def connect(self) -> ChildConnection:
        connection = create_connection(self._started)
        connection.resources.callback(self._requests.cancel)
        return connection

    def init_message(self) -> bytes:
        config = self._config
        return worker.encode_init(
            config.server,
            config.peer,
            config.max_payload_bytes,
            db=self._db,
            max_results_bytes=config.results_bytes,
            progress_pause_s=PAUSE_S,
        )

    def encode_work(
        self,
        function: str,
        messages: Sequence[ChildMessages],
        sizes: Sequence[int] | None,
        number: int,
        concurrent: bool = False,
    ) -> bytes:
        return worker.encode_work(function, [group.batch for group in messages], sizes, number, concurrent)

    def convert_outcomes(
        self, function: str, batches: Sequence[ChildMessages], outcomes: Sequence[Outcome]
    ) -> Sequence[Any]:
        if set(map(type, outcomes)) == {bytes} and self._are_plain(batches, outcomes):  # type: ignore[arg-type]  # all are bytes
            return outcomes
        remaining = iter(outcomes)
        return [
            self._convert_outcome(function, group.slice(index, index + 1), next(remaining))
            for group in batches
            for index in range(len(group.batch))
        ]

    def _are_plain(self, batches: Sequence[ChildMessages], results: Sequence[bytes]) -> bool:
        """Return whether the worker's raw results need no conversion or further checks, which is the common case."""
        [header, *others] = {id(group.batch.header): group.batch.header for group in batches}.values()
        if others or not self._outcomes.passes_bytes_through(header):
            return False
        return max(map(len, results)) <= self._config.max_payload_bytes

    def handle_message(
        self, message: AdapterMessage, context: Work | None, parent: Parent, send: Callable[[bytes], None]
    ) -> None:
        if isinstance(message, Native):
            raise BadFrame("a worker process sent a Python-only control message")
        if isinstance(message, Logged):
            parent.on_logged(self._log_record(message))
            if message.mark and context is not None:
                parent.on_marked(message.mark, context.batch.header, message.sequence)
            elif message.mark:
                parent.on_marked(message.mark, None, -1)
            return
        if isinstance(message, Progress):
            if context is None:
                parent.on_progress(message.fence, message.stage, message.value)
            elif message.is_read:
                context.resume(context.index)
            else:
                parent.on_progress(message.fence, message.stage, context.checkpoint_of(context.index, message.value))
            return
        if isinstance(message, Yielded):
            if context is not None and self._outcomes.streams(context.batch.header):
                parent.on_yielded(
                    context.batch.header, context.batch.sequences[context.index], message.result_index, message.result
                )
            return

        if context is not None:
            context.nested_calls = {context.index: self._nested_calls[context.batch.header.target.function]}
            work = (context.together or [context])[0].invocation
            assert isinstance(work, SubmittedWork), "it has created the context"
            work.on_cleanup = partial(parent.on_cleanup, context.batch.header, context.batch.sequences[context.index])
            if context.is_cancelled() and not work.is_cleaning_up:
                work.postpone_kill(context.index)

        async def answer() -> None:
            CURRENT.set(context)
            send(await self._handle_request(message))

        self._requests.add(asyncio.create_task(answer()))

    def _log_record(self, line: Logged) -> logging.LogRecord:
        """Build the log record that `self.log` would produce in a Python server."""
        record = logging.LogRecord(self._config.server, line.level, "", 0, line.text, None, None)
        if line.job:
            record.msg = f"[{line.job}:{line.sequence}{' ' * bool(line.trace)}{line.trace}] {line.text}"
            record.__dict__ |= {"palm_job": line.job, "palm_sequence": line.sequence, "palm_trace": line.trace}
        return record

    def _convert_outcome(self, name: str, message: ChildMessages, outcome: Outcome) -> Any:
        """Convert the outcome that the worker reported for one message into PALM's internal result or failure type."""
        invoke_id, batch = message
        attempt = batch.attempts[0] if batch.attempts else 1
        if isinstance(outcome, Threw):
            if outcome.needs_rerun:
                return Rerun()
            if outcome.kind == BAD_PAYLOAD:
                return self._outcomes.exception_failure(
                    name, RefusedResult("BAD_REQUEST", "BadPayload", outcome.text), attempt, task=task_id_of(batch, 0)
                )
            failure = self._nested_calls[name].annotate(
                self._outcomes.foreign_failure(name, outcome, attempt, task_id_of(batch, 0))
            )
            return Raised(failure, outcome.retry_delay_s) if outcome.may_retry else failure
        if isinstance(outcome, Expired):
            return Status.EXPIRED
        if isinstance(outcome, Cancelled):  # see `Work.status_if_unwanted`
            return Status.UNKNOWN_FATE if batch.header.at_most_once else Status.CANCELLED
        effect = Invoke(invoke_id, batch, None)
        router = self._outcomes.router_for(effect)
        result = iter(outcome.results) if isinstance(outcome, CallResults) else outcome
        try:
            return self._outcomes.validate_result(effect, router.collect(result), router)
        except RefusedResult as refused:
            return self._outcomes.exception_failure(name, refused, attempt, task=task_id_of(batch, 0))
