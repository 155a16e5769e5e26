"""The greenlets ("stacks") in which user code runs, so that it can block while the simulation continues.

The simulator uses greenlets because a switch between pooled greenlets costs 0.6 microseconds, whereas a switch between
threads costs 55 microseconds. This module does not know about simulated processes: the code that suspends ("parks") a
greenlet must also resume it. The greenlet of a killed process is never resumed. A killed process's greenlet and all its
objects stay in memory until the simulation is closed. Keeping them ensures that none of the process's `finally` blocks
or finalizers run during the simulation.
"""

from __future__ import annotations

from asyncio import events
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn, Protocol, cast

from greenlet import GreenletExit, getcurrent, greenlet

from palm.sim.frame_space import starts_new_chunk
from palm.sim.user_code.concurrency.unwinding import signals_deferred, skip_frames, user_code_skipped
from palm.sim.user_code.environment import outside_user_code

MAX_IDLE_STACKS = 64
"""The maximum number of idle greenlets kept for reuse. Reusing a greenlet saves 10 microseconds, and each idle greenlet
occupies about 10 KB of memory.
"""
MAX_EXITS = 100
"""The number of times that a greenlet may catch GreenletExit and block again while the simulation is closing. A
greenlet that keeps catching GreenletExit is eventually left suspended.
"""


class RunningLoop(Protocol):
    """The interface of a simulated event loop. Calling `enter` makes the loop the current thread's running asyncio
    loop, and calling `leave` undoes that.
    """

    def enter(self) -> None: ...
    def leave(self) -> None: ...


class Stacks:
    """The pool of greenlets in which one simulation runs user code. All the greenlets belong to the same real
    thread.
    """

    def __init__(self) -> None:
        self._idle: list[greenlet] = []
        self._busy: dict[greenlet, bool] = {}
        """For each running or suspended greenlet, whether it runs a callback of an event loop."""
        self._finalizers: list[Callable[[], object]] = []
        self._is_closing = False
        self._exits_left = MAX_EXITS

    def start(self, body: Callable[[], None], *, is_loop: bool = False) -> None:
        """Run `body` in its own greenlet until it is suspended or ends.

        An exception from `body` propagates to the caller of `start` or, if the greenlet has been suspended, to the
        caller of `resume`.
        """
        stack = self._idle.pop() if self._idle else greenlet(self._run_bodies)
        stack.gr_context = None  # context variables of the previous body must not leak
        self._busy[stack] = is_loop
        self._switch(stack, body)

    @property
    def is_in_thread(self) -> bool:
        """Whether the caller is running in a greenlet that simulates a thread. Code in such a greenlet is expected to
        block.
        """
        return self._busy.get(getcurrent()) is False

    @property
    def can_park(self) -> bool:
        """Whether the caller is running in a greenlet that can be suspended, as a simulated thread or an event loop
        can.
        """
        return getcurrent() in self._busy

    def current(self) -> greenlet:
        """Return the caller's greenlet, to pass to `resume` later."""
        stack = getcurrent()
        assert stack in self._busy, "only a running body has a stack"
        return stack

    @contextmanager
    def as_loop(self) -> Iterator[greenlet]:
        """Let the calling thread's greenlet run the callbacks of an event loop."""
        stack = self.current()
        self._busy[stack] = True
        try:
            yield stack
        finally:
            self._busy[stack] = False

    def park(self) -> None:
        """Suspend the current greenlet until `resume` is called for it."""
        if self._is_closing and self._exits_left > 0:
            self._exits_left -= 1
            raise GreenletExit
        stack = getcurrent()
        assert stack.parent is not None, "only a running body has a stack"
        if not self._busy.get(stack):
            stack.parent.switch()
            return
        loop = cast(RunningLoop, events.get_running_loop())
        loop.leave()
        try:
            stack.parent.switch()
        finally:
            loop.enter()

    def abandon(self) -> NoReturn:
        """Stop the calling code permanently, because its process is dead."""
        if self.can_park:
            with outside_user_code():
                while True:
                    self.park()
        raise GreenletExit

    def resume(self, stack: greenlet) -> None:
        """Run a suspended greenlet until it is suspended again or ends."""
        self._switch(stack, None)

    def at_close(self, finalize: Callable[[], object]) -> None:
        """Register `finalize` to be called when the simulation closes, and keep the objects that `finalize` refers to
        alive until then.

        If `finalize` calls any of the user's code, that code is aborted.
        """
        self._finalizers.append(finalize)

    def close(self) -> None:
        """Free all greenlets without running user code.

        Greenlets must be freed explicitly, because the garbage collector never frees a suspended greenlet.
        """
        self._is_closing = True
        with outside_user_code(), signals_deferred(), user_code_skipped():
            for stack in [*self._busy, *self._idle]:
                if stack is not getcurrent():
                    stack.parent = getcurrent()
                    self._exits_left = MAX_EXITS
                    skip_frames(stack.gr_frame)
                    with suppress(Exception):  # a library's clean-up failed, in a process that is dead anyway
                        stack.throw(GreenletExit)
                    stack.gr_context = None  # the collector misses cycles through a stack that it saw parked
            for finalize in self._finalizers:
                self._exits_left = MAX_EXITS
                finalize()
        self._busy.clear()
        self._idle.clear()

    def _switch(self, stack: greenlet, body: Callable[[], None] | None) -> None:
        stack.parent = getcurrent()
        try:
            stack.switch(body)
        finally:
            if stack.dead:
                self._busy.pop(stack, None)

    @starts_new_chunk
    def _run_bodies(self, body: Callable[[], None]) -> None:
        stack = getcurrent()
        while True:
            body()
            self._busy.pop(stack, None)
            if len(self._idle) >= MAX_IDLE_STACKS or self._is_closing:
                return
            self._idle.append(stack)
            assert stack.parent is not None, "a running greenlet has a parent"
            body = stack.parent.switch()


__all__ = ["GreenletExit", "Stacks", "getcurrent", "greenlet"]
