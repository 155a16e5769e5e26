"""The main loop of a Python child process. `palm.net.children.python` is the parent's side.

The child runs user code on its only thread. Heartbeats and leases belong to the parent, so user code cannot delay them.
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
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from logging.handlers import QueueHandler
from typing import Any, NamedTuple

from palm.errors import place_in
from palm.net.children.python import pack_outcome, unpacked
from palm.net.system import forks
from palm.observe.log_ring import log_to_parent, restore_logging
from palm.observe.logged_exception import exception_in
from palm.runtime.children.server import ChildServer
from palm.runtime.user_code.hooks import Hook, lifecycle_of
from palm.wire import worker

_SIGNALS = (signal.SIGINT, signal.SIGTERM)

NOTIFY_INTERVAL_NS = 2_000_000
"""The longest time that the child holds finished outcomes before it notifies the parent."""

MAX_PENDING_BYTES = 32 << 10
"""The maximum number of bytes written between notifications, because the pipe may not hold more."""


After = Callable[[int], None]
"""A callback that receives the duration (ns) of each function call."""


class ParentChannel:
    """Sends control messages from a child to its instance. It is thread-safe."""

    def __init__(self, words: socket.socket) -> None:
        self._words = words
        self._lock = threading.Lock()

    def say(self, word: str, *rest: object) -> None:
        self.send(worker.Native(pickle.dumps((word, *rest), pickle.HIGHEST_PROTOCOL)))

    def send(self, word: worker.Offers | worker.WorkerReady | worker.Ring | worker.Failed | worker.Native) -> None:
        with self._lock:
            self._words.sendall(worker.said(word))


class ChildPipes(NamedTuple):
    """The file descriptors that a child inherits.

    Attributes:
        words: The socket for control messages.
        turns: The pipe from which the child reads one byte before each call, to claim it.
        ended: The pipe to which the child writes outcomes.
        lives: A pipe that closes when the instance exits.
    """

    words: int
    turns: int
    ended: int
    lives: int
    cancelled: int = -1
    """A pipe that becomes readable when the running call is cancelled. It is -1 if the parent still runs release
    0.2.0.
    """


class ChildLife:
    """The child's end of the worker protocol.

    It reads the child's configuration from the parent, creates the server, and runs calls until the parent stops it or
    exits.
    """

    def __init__(self, ends: ChildPipes) -> None:
        for fd in ends:
            if fd >= 0:
                os.set_inheritable(fd, False)
        _end_with(ends.lives)
        forks.guard(_part, _SIGNALS)
        words = socket.socket(fileno=ends.words)
        self.voice = ParentChannel(words)
        self._orders = worker.orders(_frames(words))
        self._cancelled = ends.cancelled
        self._turns = ends.turns
        self._ended = ends.ended
        self._written = self._rung = 0
        """The bytes written since the last notification, and the time of that notification or of the start of the
        work.
        """
        self.voice.send(worker.Offers("", "", ()))
        birth = next(self._orders)
        assert birth is not None, "the first order initializes the child"
        self._duty, self._level, self.settings = pickle.loads(birth[2])

    def fail(self, error: BaseException) -> int:
        """Report a startup error to the parent, and return the exit code."""
        place = place_in("".join(traceback.format_exception(error)))
        self.voice.send(worker.Failed(f"{type(error).__name__}: {error}" + f" ({place})" * bool(place)))
        return 1

    def serve(self, make: Callable[[], object], after: After | None = None) -> int:
        """Create the server with `make`, run the parent's calls, and return the exit code."""
        try:
            server = make()
            logging.root.setLevel(self._level)
            log_to_parent(_ToParent(self.voice))
            begins = partial(self.voice.say, "begun") if self._duty.is_watched else None
            yields = partial(self.voice.say, "yielded")
            apart = ChildServer(server, self._duty, time.monotonic_ns, yields=yields, begins=begins)
            lifecycle = lifecycle_of(server)
            _run(lifecycle.on_start)
            log_to_parent(_ToParent(self.voice))  # the instance has run `on_start` too, and uses the handlers it set up
        except (Exception, SystemExit) as error:  # any error in user code is a startup failure
            return self.fail(error)

        try:
            self.voice.send(worker.WorkerReady())
            for order in self._orders:
                if order is None:
                    break
                self._work(apart, after, *order)
                del order  # hold no payload while waiting for the next
            else:
                return 1  # the instance is gone
        except OSError:
            return 1
        try:
            _run(lifecycle.on_stop)
        except (Exception, SystemExit):  # an exception must not prevent the exit
            logging.getLogger("palm.server").exception("on_stop raised")
        return 0

    def _work(self, apart: ChildServer, after: After | None, function: str, payloads: list[bytes], rest: bytes) -> None:
        """Run the calls that the parent has sent, except those that it withdraws before they start."""
        self._rung = time.monotonic_ns()
        messages, sizes = unpacked(payloads, rest)
        items = (item for one in messages for item in apart.items(one, self._is_cancelled))
        size = iter(sizes or ())
        while self._has_turn():
            call = list(islice(items, next(size, 1)))
            began = time.monotonic_ns() if after else 0
            outcomes = apart.run(function, call)
            if forks.is_child:
                forks.end(outcomes)
            restore_logging()
            if after:
                after(time.monotonic_ns() - began)
            self._write_outcome(worker.encode_outcomes([pack_outcome(one) for one in outcomes]))
            if time.monotonic_ns() - self._rung > NOTIFY_INTERVAL_NS:
                self._notify()
        self._notify(over=True)

    def _is_cancelled(self) -> bool:
        poll = select.poll()  # a new one each time, because user code may ask from several threads
        if self._cancelled >= 0:
            poll.register(self._cancelled, select.POLLIN)
        return bool(poll.poll(0))

    def _has_turn(self) -> bool:
        while True:
            try:
                return os.read(self._turns, 1) == worker.GO
            except BlockingIOError:  # the instance is withdrawing calls, and will write the final byte
                select.select([self._turns], [], [])

    def _write_outcome(self, outcome: bytes) -> None:
        """Write an outcome to the pipe. The instance reads it at the next notification, or when this process dies."""
        size = len(outcome)
        if self._written + size > MAX_PENDING_BYTES:
            self._notify(more=size > MAX_PENDING_BYTES)
        self._written += size
        written = os.write(self._ended, outcome)
        while written < len(outcome):
            written += os.write(self._ended, memoryview(outcome)[written:])

    def _notify(self, *, over: bool = False, more: bool = False) -> None:
        now = time.monotonic_ns()
        self.voice.send(worker.Ring(over, now - self._rung, more))
        self._written, self._rung = 0, now


def _frames(words: socket.socket) -> Iterator[bytes]:
    heard = words.makefile("rb")
    while len(size := heard.read(worker.PREFIX)) == worker.PREFIX:
        yield heard.read(int.from_bytes(size, "big"))


def _end_with(lives: int) -> None:
    """Arrange for this process group to be killed when the other end of the pipe closes.

    Where possible the kernel sends the signal, so it works even while user code holds the GIL.
    """
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lives, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lives, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lives, fcntl.F_SETFL, os.O_ASYNC)
        _watch(lives, 0)  # it may already be closed
    else:
        threading.Thread(target=_watch, args=(lives,), name="palm-tether", daemon=True).start()


def _watch(lives: int, for_s: float | None = None) -> None:
    if select.select([lives], [], [], for_s)[0]:
        os.killpg(os.getpgrp(), signal.SIGKILL)


def _run(hook: Hook | None) -> None:
    if hook is not None:
        ended = hook()
        if inspect.isawaitable(ended):
            asyncio.run(_awaited(ended))


async def _awaited(ended: Any) -> None:
    await ended


def _part() -> None:
    """Reset signal handlers in a forked child, and log to stderr, because the socket cannot have two writers."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    log_to_parent(None)


class _ToParent(QueueHandler):
    """Makes log records picklable and sends them to the parent."""

    def __init__(self, voice: ParentChannel) -> None:
        super().__init__(voice)  # type: ignore[arg-type]  # only used by `enqueue`

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        thrown = exception_in(record)  # before `prepare` flattens it to text
        prepared: logging.LogRecord = super().prepare(record)
        prepared.__dict__["palm_thrown"] = thrown
        return prepared

    def enqueue(self, record: logging.LogRecord) -> None:
        voice: Any = self.queue
        voice.say("logged", record)
