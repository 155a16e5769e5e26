"""Records the frames, user code calls and CPU time of a real process, for `palm calibrate`.

Any thread may add records. The event loop flushes the records every 50 ms in a single `write` of whole lines, so all
processes on a machine can share one file. Recording costs a few microseconds per message. If a process is killed, the
records of its last 50 ms are lost.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from typing import Any, Awaitable, Callable, Sequence

from palm.core.effect import Deliver, Effect, Send
from palm.core.event import BatchReceived, Event, Offered
from palm.core.message import Frame, Header, Status
from palm.errors import BadRequest
from palm.net.system.machine import boot_id, cores
from palm.ports.host import CancelItems, Executor
from palm.ports.transport import Arrival, Arrived, Peer, Sink, Transport
from palm.private_files import FILE_MODE
from palm.wire.recording import (
    VERSION,
    CallEvent,
    Delivered,
    FrameEvent,
    RecordLine,
    SourceRead,
    UsageSample,
    encode_line,
)

FLUSH_INTERVAL_S = 0.05
FLUSHES_PER_CPU_SAMPLE = 4
"""How many times the recording file is flushed between two samples of the process's CPU time."""

_CONTROL = 1
_KIND = 3
_CHECKSUM = slice(8, 12)
"""The offsets of the kind and the checksum in a frame's prefix (see `palm.wire.frame`)."""

log = logging.getLogger("palm.record")

_NOT_RUN = (Status.EXPIRED, Status.CANCELLED)


class Tape:
    """Writes the timing records of one process to a file. Call `start` and `close` on the thread of the process's event
    loop.
    """

    def __init__(self, path: str, *, server: str = "", host: str = "") -> None:
        """Open the recording file for appending. `server` is the server's name, or empty if the process is a client.

        Raises BadRequest if the file cannot be written, or if it exists and is not a recording.
        """
        try:
            if os.path.isfile(path) and not _is_recording(path):
                raise BadRequest(f"cannot record to {path}: the file exists and is not a recording")
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, FILE_MODE)
        except OSError as error:
            raise BadRequest(f"cannot record to {path}: {error.strerror} (choose a writable file)") from error
        self.frames = 0
        self.messages = 0
        machine = boot_id()
        self._process = f"{os.getpid()}.{time.monotonic_ns()}@{machine}"
        self._path = path
        self._lines = RecordLine(self._process)
        self._handled: list[CallEvent] = []
        self._timer: asyncio.TimerHandle | None = None
        self._writes = 0
        self._write(
            RecordLine(self._process, palm=VERSION, server=server, host=host or machine, machine=machine, cores=cores())
        )

    # -- from any thread ----------------------------------------------------------------------------------------------

    def sent(self, src: Peer, dst: Peer, frame: Frame) -> None:
        self._add_frames(self._lines.sent, src, dst, (frame,))

    def received(self, src: Peer, dst: Peer, frames: Sequence[Frame]) -> None:
        self._add_frames(self._lines.came, src, dst, frames)

    def _add_frames(self, events: list[FrameEvent], src: Peer, dst: Peer, frames: Sequence[Frame]) -> None:
        now = time.monotonic_ns()
        self.frames += len(frames)
        for frame in frames:
            if len(frame[0]) > _KIND and frame[0][_KIND] != _CONTROL:
                checksum = int.from_bytes(frame[0][_CHECKSUM], "big")
                events.append(FrameEvent(now, src, dst, sum(map(len, frame)), checksum))

    def handled(self, function: str, began: int, computed: int, waited: int) -> None:
        self._handled.append(CallEvent(began, function, time.monotonic_ns() - began, computed, waited))

    def read_payloads(self, job: str, first: int, count: int) -> None:
        self._lines.taken.append(SourceRead(time.monotonic_ns(), job, first, count))

    def delivered(self, job: str, sequences: Sequence[int]) -> None:
        self._lines.given.append(Delivered(time.monotonic_ns(), job, list(sequences)))

    # -- on the event loop --------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start writing the buffered records to the file periodically, using the running event loop."""
        self._timer = asyncio.get_running_loop().call_later(FLUSH_INTERVAL_S, self._on_timer)

    def close(self) -> None:
        """Write the remaining records and close the file. It is safe to call this more than once."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._fd >= 0:
            self._record_cpu_use()
            self._flush()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _on_timer(self) -> None:
        self._writes += 1
        if self._writes % FLUSHES_PER_CPU_SAMPLE == 0:
            self._record_cpu_use()
        self._flush()
        if self._fd >= 0:
            self.start()

    def _record_cpu_use(self) -> None:
        self._lines.used.append(UsageSample(time.monotonic_ns(), time.process_time_ns(), self.frames, self.messages))

    def _flush(self) -> None:
        lines, self._lines = self._lines, RecordLine(self._process)
        count = len(self._handled)  # other threads keep appending, so remove only what was counted
        lines.handled = self._handled[:count]
        del self._handled[:count]
        if lines != RecordLine(self._process):
            self._write(lines)

    def _write(self, lines: RecordLine) -> None:
        data = encode_line(lines)
        try:
            written = os.write(self._fd, data)
        except OSError as error:
            written, reason = 0, str(error.strerror)
        else:
            reason = "the disk is full"
        if written != len(data) and self._fd >= 0:
            # Keep serving, but stop recording: a torn line in the middle would make the whole file invalid.
            log.warning("stopped recording to %s: %s", self._path, reason)
            os.close(self._fd)
            self._fd = -1


def _is_recording(path: str) -> bool:
    """Return whether the file is empty or begins like a PALM timing recording."""
    beginning = encode_line(RecordLine("")).partition(b'""')[0]
    with open(path, "rb") as file:
        return file.read(len(beginning)) in (b"", beginning)


class RecordedTransport:
    """Wraps a `palm.ports.transport.Transport` and records the frames that it sends and receives."""

    def __init__(self, inner: Transport, tape: Tape) -> None:
        self.peer = inner.peer
        self.counters = inner.counters
        self._inner = inner
        self._tape = tape

    def __getattr__(self, name: str) -> Any:  # the rest of the wrapped transport's interface
        return getattr(self._inner, name)

    def start(self, sink: Sink) -> None:
        def recording_sink(arrivals: list[Arrival]) -> None:
            for arrival in arrivals:
                if isinstance(arrival, Arrived):
                    self._tape.received(arrival.peer, self.peer, arrival.frames)
            sink(arrivals)

        self._inner.start(recording_sink)

    def send(self, peer: Peer, frame: Frame) -> None:
        self._tape.sent(self.peer, peer, frame)
        self._inner.send(peer, frame)


class RecordedExecutor:
    """Wraps a `palm.ports.host.Executor` and times each item on the thread that runs it."""

    def __init__(self, inner: Executor, tape: Tape) -> None:
        self._inner = inner
        self._tape = tape

    def __getattr__(self, name: str) -> Any:  # the rest of the wrapped executor's interface
        return getattr(self._inner, name)

    def execute(
        self, label: str, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[list[Any]], None]
    ) -> None:
        self._inner.execute(label, self._timed(label, run), items, done)

    def execute_async(
        self,
        run: Callable[[Any], Awaitable[Any]],
        items: Sequence[Any],
        done: Callable[[int, Any], None],
        within: int | None = None,
    ) -> CancelItems:
        async def timed(item: Any) -> Any:
            began = time.monotonic_ns()
            outcome = await run(item)
            self._record_call("", began, -1, -1, outcome)
            return outcome

        return self._inner.execute_async(timed, items, done, within)

    def execute_in_threads(
        self, run: Callable[[Any], Any], items: Sequence[Any], done: Callable[[int, Any], None]
    ) -> None:
        self._inner.execute_in_threads(self._timed("", run), items, done)

    def _timed(self, label: str, run: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def timed(item: Any) -> Any:
            waited, computed, began = _cpu_wait_ns(), time.thread_time_ns(), time.monotonic_ns()
            outcome = run(item)
            waited = _cpu_wait_ns() - waited if waited >= 0 else -1
            self._record_call(label, began, time.thread_time_ns() - computed, waited, outcome)
            return outcome

        return run if label.startswith("_") else timed  # hooks are not recorded

    def _record_call(self, label: str, began: int, computed: int, waited: int, outcome: Any) -> None:
        # Check the type first: Status is an IntEnum, so a function's result of 2 would compare equal to a Status
        # member.
        if not (isinstance(outcome, Status) and outcome in _NOT_RUN):
            self._tape.handled(label, began, computed, waited)


class RecordedSteps:
    """A `palm.runtime.driver.Instrument` that counts messages, and records when a client reads payloads and delivers
    results.
    """

    def __init__(self, tape: Tape) -> None:
        self._tape = tape
        self._taken: dict[int, int] = {}

    def begins(self, header: Header, sequence: int, attempt: int) -> None:
        """Do nothing; `RecordedExecutor` times the calls."""

    def marks(self, name: str, header: Header | None, sequence: int) -> None:
        """Do nothing, because calls to `self.mark` in user code matter only in test scenarios."""

    def step(self, now: int, event: Event, effects: list[Effect]) -> None:
        tape = self._tape
        if isinstance(event, BatchReceived):
            tape.messages += len(event.batch)
        elif isinstance(event, Offered) and event.payloads:
            first, count = self._taken.get(event.number, 0), len(event.payloads)
            self._taken[event.number] = first + count
            tape.read_payloads(str(event.number), first, count)
        for effect in effects:
            if isinstance(effect, Send):
                tape.messages += len(effect.batch)
            elif isinstance(effect, Deliver) and not effect.emitted:
                tape.delivered(str(effect.number), effect.sequences)


_thread_state = threading.local()


def _cpu_wait_ns() -> int:
    """Return how long this thread has waited for a CPU (ns), or -1 if the system does not report it."""
    fd = getattr(_thread_state, "fd", None)
    if fd is None:
        try:
            fd = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            fd = -1
        _thread_state.fd = fd
    return -1 if fd < 0 else int(os.pread(fd, 64, 0).split()[1])
