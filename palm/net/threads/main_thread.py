"""Runs user code on the main thread, and PALM's event loop on another thread.

Some objects can only be used by the thread that created them (database connections, windows, thread-local data), and
signal handlers only work on the main thread. PALM therefore creates the user's server object on the main thread, and
runs its synchronous functions on that thread too.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextlib import suppress
from queue import SimpleQueue
from types import FrameType
from typing import Any, Final, TypeVar

from palm.net.threads.shared_loop import SharedLoop
from palm.net.threads.signal_guard import guard_signal_handlers

T = TypeVar("T")

SHUTDOWN_WAIT_S: Final = 0.5
"""How long shutdown waits for the main thread, which may be stuck in a function or blocked on a full pipe."""


class MainThread:
    """A work queue through which PALM's event loop runs user code on the main thread."""

    def __init__(self, exit_now: Callable[[int], None] = os._exit) -> None:
        """Create the queue of work for the main thread. `exit_now` is called to end the process if user code keeps the
        main thread busy after the server has stopped.
        """
        self._exit_now = exit_now
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._is_free = threading.Event()
        self.wake_work: Callable[[], None] = lambda: None
        """A callback for `wake`. The executor sets it, because it makes the main thread wait on a different queue."""

    def begin(self, work: Callable[[], None]) -> None:
        """Run `work` on the main thread, after all work that was submitted earlier. May be called from any thread."""
        self._queue.put(work)

    def wake(self) -> None:
        """Make an idle main thread run the handlers of pending signals. Call this method on the event loop.

        A signal does not interrupt a wait if it reaches another thread, or arrives just before the wait.
        """
        self.wake_work()
        if self._queue.empty():
            self.begin(lambda: None)

    async def call(self, function: Callable[[], T]) -> T:
        """Run `function` on the main thread, and await its result or exception."""
        future: Future[T] = Future()

        def call() -> None:
            try:
                is_interruptible = True  # noqa: F841  # see `signal_guard`
                future.set_result(function())
            except Exception as error:  # passed to the awaiting coroutine
                future.set_exception(error)

        self.begin(call)
        return await asyncio.wrap_future(future)

    def run(
        self,
        serve: Callable[[], Coroutine[Any, Any, int]],
        make_loop: Callable[[], asyncio.AbstractEventLoop] = lambda: SharedLoop().loop,
    ) -> int:
        """Run the coroutine function `serve` on an event loop in another thread. Meanwhile, run user code on the
        calling thread, until `serve` returns an exit code.

        Call this method on the main thread. Once `serve` has returned, the process exits even if user code is still
        running.
        """
        code = 1  # the exit code if `serve` raises; the thread prints the traceback

        def run_loop() -> None:
            nonlocal code
            try:
                with asyncio.Runner(loop_factory=make_loop) as runner:
                    code = runner.run(serve())
            finally:
                self._queue.put(None)
                if not self._is_free.wait(SHUTDOWN_WAIT_S):
                    exit_thread = threading.Thread(target=_run_exit_handlers, daemon=True)
                    exit_thread.start()
                    exit_thread.join(SHUTDOWN_WAIT_S)
                    self._exit_now(code)

        is_interruptible = False  # noqa: F841  # see `signal_guard`
        guard_signal_handlers()
        threading.Thread(target=run_loop, name="palm", daemon=True).start()
        while (work := self._queue.get()) is not None:
            work()
        flush()
        self._is_free.set()
        return code


class Signals:
    """Forwards signals to an event loop on another thread without delay, even while the main thread is blocked in
    native code.
    """

    def __init__(self, numbers: Iterable[signal.Signals], main: MainThread) -> None:
        """Install the signal handlers. Must be called on the main thread."""
        self._main = main
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_reader.setblocking(False)
        self._wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        self._previous_handlers = {number: signal.signal(number, self._forward) for number in numbers}
        for number in self._previous_handlers:
            signal.siginterrupt(number, False)

    @property
    def numbers(self) -> set[signal.Signals]:
        return set(self._previous_handlers)

    def set_handler(self, handle: Callable[[int], None]) -> None:
        """Arrange for `handle(signal_number)` to be called on the running event loop whenever a signal arrives."""

        def read() -> None:
            for number in self._wakeup_reader.recv(4096):
                if number in self._previous_handlers:
                    handle(number)
                else:  # the signal belongs to user code
                    self._main.wake()

        asyncio.get_running_loop().add_reader(self._wakeup_reader, read)

    def let_go(self) -> None:
        """Restore the previous signal handlers, in a forked child or after the server has stopped."""
        signal.set_wakeup_fd(-1)
        for number, previous in self._previous_handlers.items():
            if signal.getsignal(number) == self._forward:
                signal.signal(number, previous)

    def _forward(self, number: int, frame: FrameType | None) -> None:
        """Forward the signal to PALM's event loop if user code has replaced the wakeup descriptor.

        Python normally writes the signal number to PALM's wakeup socket. That stops working if an event loop in user
        code calls `signal.set_wakeup_fd` with its own descriptor.
        """
        own_fd = self._wakeup_writer.fileno()
        current_fd = signal.set_wakeup_fd(own_fd, warn_on_full_buffer=False)
        if current_fd != own_fd:
            self._wakeup_writer.send(bytes([number]))
        if current_fd not in (own_fd, -1):
            signal.set_wakeup_fd(current_fd)


def _run_exit_handlers() -> None:
    atexit._run_exitfuncs()
    flush()


def flush() -> None:
    """Flush stdout and stderr, ignoring errors."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
