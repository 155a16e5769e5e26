"""An event loop that is run in turns by its own thread and by a caller that is waiting for a single reply.

A handoff between threads costs as much as all the rest of a call. The caller therefore runs the loop itself while it
waits. Afterwards, the loop's own thread waits briefly before it resumes, so that the next call finds the loop free.
Work submitted by any other thread wakes the loop's thread immediately.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading

# The C function behind `signal.signal`, whose enum lookups would take a tenth of a call's CPU time.
from _signal import signal as set_handler  # type: ignore[import-not-found]  # typeshed does not have it
from contextvars import Context
from threading import get_ident
from time import monotonic
from types import FrameType, TracebackType
from typing import Any, Callable, Coroutine, Final, Self, TypeVarTuple

from palm.errors import ClientClosed
from palm.net.host import NetSignal

GRACE_S: Final = 0.005
"""How often the loop's thread checks whether callers are still active. Timers and I/O are late by at most twice
this.
"""


Arguments = TypeVarTuple("Arguments")


class _Loop(asyncio.SelectorEventLoop):
    """An event loop with two workarounds.

    A forked child shares its selector with the parent, so closing the loop there would unregister the parent's sockets.
    `close` therefore does nothing in a child.

    gRPC has one event queue per process, and the loop that reads it schedules callbacks on the others. If one of those
    is closed, the error would strand the remaining events, so it is suppressed.
    """

    def __init__(self) -> None:
        super().__init__()
        self._of = os.getpid()

    def call_soon_threadsafe(
        self, callback: Callable[[*Arguments], object], *args: *Arguments, context: Context | None = None
    ) -> asyncio.Handle:
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if getattr(callback, "__name__", "") != "_handle_callback_wrapper":
                raise
            return asyncio.Handle(callback, args, self, context)

    def close(self) -> None:
        if os.getpid() == self._of:
            super().close()


class SharedLoop:
    """An event loop that callers can borrow. Create and run it on the loop's own thread."""

    def __init__(self) -> None:
        self.is_over = False
        self.owner = 0
        """The id of the caller's thread that has borrowed the loop, or 0 if none has."""
        self.others: dict[int, None] = {}
        """The callers that are waiting while another thread runs the loop."""
        self.slot = threading.Lock()
        """Held by the one caller that has borrowed the loop or is about to."""
        self._runner = asyncio.Runner(loop_factory=_Loop)
        self.loop = self._runner.get_loop()
        self._baton = threading.Lock()  # its holder may run or modify the loop
        self._bell = NetSignal()
        self._is_away = False
        self._is_asleep = False
        self._is_needed = False
        self._is_asked = False
        self._turns = 0
        self._alarm: asyncio.TimerHandle | None = None

    # -- the loop's own thread ----------------------------------------------------------------------------------------

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run `main` to completion, pausing while callers borrow the loop. Its exception is propagated."""
        with self._runner:
            task = self.loop.create_task(main)
            task.add_done_callback(self._end)
            try:
                while not self.is_over:
                    self._run()
                    self._rest()
            finally:
                self.is_over = True
                with self._baton:  # later holders see `is_over` and leave the loop alone
                    pass
            task.result()

    def _run(self) -> None:
        with self._baton:
            self._is_away = self._is_needed = False
            # A caller that asked for the loop may not have acquired the baton yet, and no other caller can ask.
            if not (self.is_over or self._is_asked):
                self.loop.run_forever()
            self._is_away = True

    def _rest(self) -> None:
        """Sleep until no caller has borrowed the loop for a while, or another thread needs it to run."""
        seen = -1
        while not (self.is_over or self._is_needed):
            self._bell.wait(GRACE_S)
            busy = self._baton.locked()
            if self._turns != seen:
                seen = self._turns
            elif not busy:
                return
            else:
                # A long turn. The caller releases the baton and then reads this flag, while we set the flag and then
                # check the baton, so the wakeup cannot be missed.
                self._is_asleep = True
                if self._baton.locked():
                    self._bell.wait(None)
                self._is_asleep = False

    def _end(self, task: asyncio.Task[None]) -> None:
        self.is_over = True
        self.loop.stop()
        self._bell.set()

    def _give_way(self) -> None:
        if self._is_asked:
            self.loop.stop()

    # -- any thread ---------------------------------------------------------------------------------------------------

    def submit(self, callback: Callable[[], None]) -> None:
        """Run a callback on the thread that currently runs the loop. Raises RuntimeError if the loop is closed.

        If the calling thread has borrowed the loop and the loop is not running, the callback is called immediately.
        """
        if self.is_over:
            raise RuntimeError("the loop is closed")
        if self.owner == get_ident() and not self.loop.is_running():
            self._call(callback)
            return
        self.loop.call_soon_threadsafe(callback)
        if self._is_away:
            self._is_needed = True
            self._bell.set()

    def _call(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except Exception as error:  # report it as the loop would, not to the caller
            self.loop.call_exception_handler({"message": f"exception in {callback!r}", "exception": error})

    # -- callers ------------------------------------------------------------------------------------------------------

    def borrow(self) -> bool:
        """Borrow the loop from its thread. Returns False if it is closed. The caller must hold `slot`."""
        if not self._baton.acquire(blocking=False):
            self._is_asked = True
            try:
                self.loop.call_soon_threadsafe(self._give_way)
            except RuntimeError:
                return False  # it has just been closed
            self._baton.acquire()
            self._is_asked = False
        if self.is_over:
            self._baton.release()
            return False
        self._turns += 1
        self.owner = get_ident()
        return True

    def give_back(self) -> None:
        self.owner = 0
        self._baton.release()
        if self._is_asleep:
            self._bell.set()

    def run_until(self, until: float | None) -> None:
        """Run the borrowed loop until it is stopped, or at most until the loop time `until`."""
        if until is not None and (self._alarm is None or until < self._alarm.when()):
            # Keep an earlier alarm: a spurious wakeup is cheap, and one timer then serves many calls.
            if self._alarm is not None:
                self._alarm.cancel()
            self._alarm = self.loop.call_at(until, self._ring)
        self.loop.run_forever()

    def _ring(self) -> None:
        self._alarm = None
        if self.owner:
            self.loop.stop()


class Turn:
    """Lets one caller wait for a reply, running the event loop meanwhile if no other caller needs it. Use it in a
    `with` block.

    On the main thread, SIGINT is deferred while the loop runs, so KeyboardInterrupt is raised promptly from `wait` and
    never in the middle of a callback.
    """

    __slots__ = ("_is_open", "_noted", "_gate", "_previous", "_shared")

    def __init__(self, shared: SharedLoop) -> None:
        self._shared = shared
        self._is_open = False
        self._gate: NetSignal | None = None
        self._previous: Any = None  # the previous SIGINT handler
        self._noted: tuple[int, FrameType | None] | None = None

    def __enter__(self) -> Self:
        shared = self._shared
        if shared.others or shared.slot.locked() or asyncio._get_running_loop() is not None:
            self._stand_by()
            return self
        if get_ident() == threading.main_thread().ident:
            self._defer_interrupts()
        if not shared.slot.acquire(blocking=False):
            self._stand_by()
        elif not shared.borrow():
            shared.slot.release()
            self._restore_interrupts()
            raise ClientClosed("the client is closed: make a new one")
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        shared = self._shared
        if self._gate is None:
            shared.give_back()
            shared.slot.release()
        else:
            shared.others.pop(get_ident(), None)
        if self._previous is not None:
            set_handler(signal.SIGINT, self._previous)
            self._deliver_interrupt()

    def set(self) -> None:
        self._is_open = True
        if self._gate is not None:
            self._gate.set()
        elif self._shared.owner == get_ident():
            self._shared.loop.stop()

    def wait(self, timeout_s: float | None) -> bool:
        if self._gate is not None:
            return self._gate.wait(timeout_s)
        shared = self._shared
        until = None if timeout_s is None else monotonic() + timeout_s
        while not self._is_open:
            shared.run_until(until)
            if self._noted is not None:
                self._deliver_interrupt()
            if self._is_open:
                break
            if shared.is_over:
                raise ClientClosed("the client was closed while it waited")
            if until is not None and monotonic() >= until:
                return False
        self._is_open = False
        return True

    def _stand_by(self) -> None:
        self._gate = NetSignal()
        self._shared.others[get_ident()] = None
        self._restore_interrupts()

    # -- interrupts ---------------------------------------------------------------------------------------------------

    def _defer_interrupts(self) -> None:
        self._previous = previous = set_handler(signal.SIGINT, self._note_interrupt)
        if previous in (signal.SIG_DFL, signal.SIG_IGN):
            self._restore_interrupts()

    def _note_interrupt(self, number: int, frame: FrameType | None) -> None:
        self._noted = (number, frame)
        if not self._shared.is_over:
            self._shared.loop.call_soon_threadsafe(self._shared.loop.stop)

    def _deliver_interrupt(self) -> None:
        noted, self._noted = self._noted, None
        if noted is not None:
            self._previous(*noted)

    def _restore_interrupts(self) -> None:
        if self._previous is not None:
            previous, self._previous = self._previous, None
            set_handler(signal.SIGINT, previous)
            if self._noted is not None:
                previous(*self._noted)
