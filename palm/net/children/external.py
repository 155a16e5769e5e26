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
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, NamedTuple

from palm.core.effect import Invoke
from palm.core.message import Batch, Status
from palm.errors import BadFrame, BadRequest
from palm.net.children.connection import ChildConnection, Process
from palm.net.children.process import cause
from palm.net.children.shared_memory import CallMemory
from palm.net.system import forks
from palm.net.system.temp_folder import own_folder
from palm.ports.child import ChildConfig, ChildMessages, Parent
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.outcomes import Outcomes
from palm.runtime.user_code.results import RefusedResult
from palm.runtime.user_code.runner import Raised
from palm.wire import worker

SOCKET = "PALM_WORKER"
"""The name of the environment variable that tells a worker process which Unix socket to connect to."""

TURNS = ".turns"
ENDED = ".ended"
SHARED = ".shared"
"""Suffixes that are appended to the worker's socket path to name its two FIFOs and its shared memory file."""

START_S = 30.0

Answers = Callable[[worker.FunctionRequest], Awaitable[bytes]]
"""A function that executes a worker's request on behalf of the current message, and returns the encoded reply."""


class StartedWorker(NamedTuple):
    """A worker process that has reported its functions and is waiting to be initialized. The process exits when its
    control socket (`words`) is closed.
    """

    offers: worker.Offers
    process: Process
    path: str
    listener: socket.socket
    words: socket.socket
    opened: ExitStack
    """Closes all of the worker's resources except the control socket `words`."""

    def end(self) -> None:
        """Kill a worker process that turned out not to be needed, and release its resources."""
        self.process.kill()
        self.process.wait()
        self.words.close()
        self.opened.close()


Start = Callable[[Sequence[str], Mapping[str, str]], Process]
"""A function that starts a command with the given environment."""


def start_process(command: Sequence[str], environment: Mapping[str, str]) -> Process:
    return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, start_new_session=True)


def begun(command: Sequence[str], environment: Mapping[str, str], start: Start = start_process) -> StartedWorker:
    """Start a worker program and read its list of functions. Raises BadRequest if the program does not define a
    server.
    """
    with ExitStack() as opened:
        try:
            path, listener = _listener(opened)
            listener.settimeout(0.05)
            process = start(command, {**environment, SOCKET: path})
        except OSError as error:
            raise BadRequest(f"{command[0]} cannot be started: {error.strerror}") from error
        try:
            offers, words = _first_words(listener, process, command[0])
        except BaseException:  # including Ctrl-C, which would otherwise leave the process running
            process.kill()
            process.wait()
            raise
        return StartedWorker(offers, process, path, listener, words, opened.pop_all())


def _listener(opened: ExitStack) -> tuple[str, socket.socket]:
    """Create a listening socket in a private directory, and return its path and the socket."""
    path = os.path.join(opened.enter_context(own_folder()), "worker")
    listener = opened.enter_context(socket.socket(socket.AF_UNIX))
    listener.bind(path)
    listener.listen()
    return path, listener


def _first_words(listener: socket.socket, process: Process, name: str) -> tuple[worker.Offers, socket.socket]:
    until = time.monotonic() + START_S
    while time.monotonic() < until:
        code = process.poll()
        try:
            speaker, _ = listener.accept()
        except TimeoutError:
            if code is not None:
                raise BadRequest(
                    f"{name} {cause(code)} before it listed its functions (a worker process connects to ${SOCKET})"
                ) from None
            continue
        speaker.settimeout(START_S)
        read = bytearray()
        try:
            while data := speaker.recv(1 << 16):
                read += data
                for word in worker.decode_messages(read):
                    if isinstance(word, worker.Offers):
                        return word, speaker
                    if isinstance(word, worker.Failed):
                        raise BadRequest(f"{name} has no server: {word.why}")
        except TimeoutError:
            raise BadRequest(f"{name} did not list its functions within {START_S:g} s") from None
        raise BadRequest(f"{name} closed its socket before it listed its functions")
    raise BadRequest(f"{name} did not connect to ${SOCKET} within {START_S:g} s")


def connect(there: StartedWorker | None) -> ChildConnection:
    """Create the socket and FIFOs for a worker process. `there` is the running process, or None if the process has yet
    to start.

    The worker opens the socket and FIFOs by path, because it may run under a wrapper script that does not pass on file
    descriptors.
    """
    with ExitStack() as opened, ExitStack() as theirs:
        if there is None:
            path, listener = _listener(theirs)
        else:
            path, listener = there.path, there.listener
            theirs.push(there.opened)
            there.words.setblocking(False)
            forks.keep_fd(there.words.fileno())
            opened.callback(lambda: forks.close(there.words.detach()))
        listener.setblocking(False)
        for name in (TURNS, ENDED):
            os.mkfifo(path + name)
        turns = os.open(path + TURNS, os.O_RDWR | os.O_NONBLOCK)
        opened.callback(os.close, turns)
        ended = os.open(path + ENDED, os.O_RDONLY | os.O_NONBLOCK)
        opened.callback(os.close, ended)
        memory = None
        with suppress(OSError):  # shared memory is optional, and the FIFOs are the fallback
            memory = opened.enter_context(closing(CallMemory(path + SHARED)))
        return ChildConnection(
            words=None if there is None else there.words,
            process=None if there is None else there.process,
            listener=listener,
            put=turns,
            take=turns,
            ended=ended,
            memory=memory,
            open=opened.pop_all(),
            theirs=theirs.pop_all(),
            environment={SOCKET: path},
        )


class ExternalAdapter:
    """The `palm.net.children.connection.LanguageAdapter` for every language except Python."""

    def __init__(self, duty: ChildConfig, answer: Answers, db: str, begun: StartedWorker | None) -> None:
        """Create the adapter. `db` is the server's data directory, or "" if it has none. `begun` is a worker process
        that is already running, or None.
        """
        self._begun = begun
        self._duty = duty
        self._answer = answer
        self._db = db
        self._asks: set[asyncio.Task[None]] = set()
        self._outcomes = Outcomes(duty, {}, time.monotonic_ns)

    def join(self) -> ChildConnection:
        connection = connect(self._begun)
        connection.open.callback(self._leave)
        return connection

    def init_message(self) -> bytes:
        config = self._duty
        return worker.encode_init(
            config.server, config.peer, config.max_payload_bytes, db=self._db, max_results_bytes=config.results_bytes
        )

    def work(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, number: int) -> bytes:
        return worker.work(function, messages, sizes, number)

    def judged(
        self, function: str, given: Sequence[ChildMessages], outcomes: Sequence[worker.Outcome]
    ) -> Sequence[Any]:
        if set(map(type, outcomes)) == {bytes} and self._are_plain(given, outcomes):  # type: ignore[arg-type]  # all are bytes
            return outcomes
        each = iter(outcomes)
        return [
            self._judged(function, one.slice(place, place + 1), next(each))
            for one in given
            for place in range(len(one.sequences))
        ]

    def _are_plain(self, given: Sequence[ChildMessages], results: Sequence[bytes]) -> bool:
        """Return whether the worker's raw results need no conversion or further checks, which is the common case."""
        [header, *others] = {id(one.header): one.header for one in given}.values()
        if others or not self._outcomes.passes_bytes_through(header):
            return False
        return max(map(len, results)) <= self._duty.max_payload_bytes

    def handle_message(
        self, word: worker.Own, context: Work | None, parent: Parent, say: Callable[[bytes], None]
    ) -> None:
        if isinstance(word, worker.Native):
            raise BadFrame("a worker process sent a Python-only control message")
        if isinstance(word, worker.Logged):
            parent.on_logged(self._record(word))
            if word.mark and context is not None:
                parent.on_marked(word.mark, context.batch.header, word.sequence)
            elif word.mark:
                parent.on_marked(word.mark, None, -1)
            return
        if isinstance(word, worker.Yielded):
            if context is not None and self._outcomes.streams(context.batch.header):
                parent.on_yielded(context.batch.header, context.batch.sequences[context.index], word.place, word.result)
            return

        async def answer() -> None:
            CURRENT.set(context)
            say(await self._answer(word))

        task = asyncio.get_running_loop().create_task(answer())
        self._asks.add(task)
        task.add_done_callback(self._asks.discard)

    def _record(self, line: worker.Logged) -> logging.LogRecord:
        """Build the log record that `self.log` would produce in a Python server."""
        record = logging.LogRecord(self._duty.server, line.level, "", 0, line.text, None, None)
        if line.job:
            record.msg = f"[{line.job}:{line.sequence}{' ' * bool(line.trace)}{line.trace}] {line.text}"
            record.__dict__ |= {"palm_job": line.job, "palm_sequence": line.sequence, "palm_trace": line.trace}
        return record

    def _leave(self) -> None:
        """Cancel the pending requests of a worker process that has exited."""
        for task in self._asks:
            task.cancel()

    def _judged(self, name: str, given: ChildMessages, outcome: worker.Outcome) -> Any:
        """Convert the outcome that the worker reported for one message into PALM's internal result or failure type."""
        attempt = given.attempts[0] if given.attempts else 1
        if isinstance(outcome, worker.Threw):
            if outcome.kind == worker.BAD_PAYLOAD:
                return self._outcomes.exception_failure(
                    name, RefusedResult("BAD_REQUEST", "BadPayload", outcome.text), attempt
                )
            failure = self._outcomes.foreign_failure(name, outcome.kind, outcome.text, outcome.traceback, attempt)
            return Raised(failure) if outcome.may_retry else failure
        if isinstance(outcome, worker.Expired):
            return Status.EXPIRED
        if isinstance(outcome, worker.Cancelled):  # see `Work.status_if_unwanted`
            return Status.UNKNOWN_FATE if given.header.at_most_once else Status.CANCELLED
        effect = Invoke(given.invoke_id, Batch(given.header, 0, given.sequences, given.payloads), None)
        router = self._outcomes.router_for(effect)
        result = iter(outcome.results) if isinstance(outcome, worker.CallResults) else outcome
        try:
            return self._outcomes.validate_result(effect, router.collect(result), router)
        except RefusedResult as refused:
            return self._outcomes.exception_failure(name, refused, attempt)
