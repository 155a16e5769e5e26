"""What a child process in Python does all its life. `palm.net.children.python` starts it, and is the other end.

It has one thread for user code, and needs no other: whatever that code does, heartbeats and leases are its parent's.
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
from palm.net.children.python import told, unpacked
from palm.net.system import forks
from palm.observe.logged_exception import exception_in
from palm.runtime.children.server import ChildServer
from palm.runtime.user_code.hooks import Hook, lifecycle_of
from palm.wire import worker

_SIGNALS = (signal.SIGINT, signal.SIGTERM)

NOTIFY_INTERVAL_NS = 2_000_000
"""After as long (ns) it rings for what has ended, and does not wait for the rest."""

MOST_BYTES = 32 << 10
"""What is written without a ring: the pipe may hold no more."""


After = Callable[[int], None]
"""Told how long (ns) a call of a function took."""


class ParentChannel:
    """How a child speaks to its instance, from any thread."""

    def __init__(self, words: socket.socket) -> None:
        self._words = words
        self._lock = threading.Lock()

    def say(self, word: str, *rest: object) -> None:
        self.send(worker.Native(pickle.dumps((word, *rest), pickle.HIGHEST_PROTOCOL)))

    def send(self, word: worker.Offers | worker.WorkerReady | worker.Ring | worker.Failed | worker.Native) -> None:
        with self._lock:
            self._words.sendall(worker.said(word))


class ChildPipes(NamedTuple):
    """File descriptors: where a child hears its instance and speaks to it; the turns of the calls that it may begin;
    where it writes what became of them; and what ends with its instance."""

    words: int
    turns: int
    ended: int
    lives: int
    cancelled: int = -1
    """Readable if the running call is cancelled. An instance of 0.2.0, upgraded in place, does not pass it."""


class ChildLife:
    """What a child process is born with, and does until its parent is gone or has no more for it to do."""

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
        """So many bytes since the last ring, and when that was, or the work began."""
        self.voice.send(worker.Offers("", "", ()))
        birth = next(self._orders)
        assert birth is not None, "a child is born before it ends"
        self._duty, self._level, self.settings = pickle.loads(birth[2])

    def fail(self, error: BaseException) -> int:
        """Tell why there is no child; the exit code."""
        place = place_in("".join(traceback.format_exception(error)))
        self.voice.send(worker.Failed(f"{type(error).__name__}: {error}" + f" ({place})" * bool(place)))
        return 1

    def serve(self, make: Callable[[], object], after: After | None = None) -> int:
        """Do as the parent says, with the server object that is made so; the exit code."""
        try:
            server = make()
            _log_to(self.voice, self._level)
            begins = partial(self.voice.say, "begun") if self._duty.is_watched else None
            yields = partial(self.voice.say, "yielded")
            apart = ChildServer(server, self._duty, time.monotonic_ns, yields=yields, begins=begins)
            lifecycle = lifecycle_of(server)
            _run(lifecycle.on_start)
        except (Exception, SystemExit) as error:  # whatever user code raises is why there is no child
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
        except (Exception, SystemExit):  # a hook that raises stops nothing
            logging.getLogger("palm.server").exception("on_stop raised")
        return 0

    def _work(self, apart: ChildServer, after: After | None, function: str, payloads: list[bytes], rest: bytes) -> None:
        """Make those calls that the instance does not take back."""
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
            if after:
                after(time.monotonic_ns() - began)
            self._tell(worker.told([told(one) for one in outcomes]))
            if time.monotonic_ns() - self._rung > NOTIFY_INTERVAL_NS:
                self._ring()
        self._ring(over=True)

    def _is_cancelled(self) -> bool:
        poll = select.poll()  # a new one each time, because user code may ask from several threads
        if self._cancelled >= 0:
            poll.register(self._cancelled, select.POLLIN)
        return bool(poll.poll(0))

    def _has_turn(self) -> bool:
        while True:
            try:
                return os.read(self._turns, 1) == worker.GO
            except BlockingIOError:  # the instance is taking some back, and leaves the word that there are no more
                select.select([self._turns], [], [])

    def _tell(self, outcome: bytes) -> None:
        """It is with the kernel then, and heard once this rings, or dies."""
        size = len(outcome)
        if self._written + size > MOST_BYTES:
            self._ring(more=size > MOST_BYTES)
        self._written += size
        written = os.write(self._ended, outcome)
        while written < len(outcome):
            written += os.write(self._ended, memoryview(outcome)[written:])

    def _ring(self, *, over: bool = False, more: bool = False) -> None:
        now = time.monotonic_ns()
        self.voice.send(worker.Ring(over, now - self._rung, more))
        self._written, self._rung = 0, now


def _frames(words: socket.socket) -> Iterator[bytes]:
    heard = words.makefile("rb")
    while len(size := heard.read(worker.PREFIX)) == worker.PREFIX:
        yield heard.read(int.from_bytes(size, "big"))


def _end_with(lives: int) -> None:
    """Have this process killed, and all that it has started, once the other end of that pipe is closed: by the kernel,
    whatever its code is at, where that can do so."""
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lives, fcntl.F_SETOWN, -os.getpgrp())
        fcntl.fcntl(lives, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(lives, fcntl.F_SETFL, os.O_ASYNC)
        _watch(lives, 0)  # it may have been closed before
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


def _log_to(voice: ParentChannel, level: int) -> None:
    """What is logged here is the parent's to print and to keep."""
    root = logging.getLogger()
    root.setLevel(level)
    root.handlers = [_ToParent(voice)]


def _part() -> None:
    """In a forked child: signals are its own, and what it logs goes to stderr, as the pipe takes one speaker."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    logging.getLogger().handlers = [logging.StreamHandler()]


class _ToParent(QueueHandler):
    """Makes records fit to travel."""

    def __init__(self, voice: ParentChannel) -> None:
        super().__init__(voice)  # type: ignore[arg-type]  # it only goes to `enqueue`

    def prepare(self, record: logging.LogRecord) -> logging.LogRecord:
        thrown = exception_in(record)  # before it is only text
        prepared: logging.LogRecord = super().prepare(record)
        prepared.__dict__["palm_thrown"] = thrown
        return prepared

    def enqueue(self, record: logging.LogRecord) -> None:
        voice: Any = self.queue
        voice.say("logged", record)
