"""An asyncio event loop whose callbacks are simulated events, so that `async def` functions run in simulated time.

`asyncio.sleep`, `gather`, `timeout`, queues, locks and events work unchanged, because they need only callbacks and a
clock. `asyncio.to_thread` runs its function in a simulated thread, and TCP connections go to simulated services.
Subprocesses, signals and any other use of sockets raise an error.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from asyncio import events, tasks
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from types import FrameType
from typing import Any, TypeVarTuple, Unpack
from weakref import WeakKeyDictionary

from palm.ports.host import Timer
from palm.sim.kernel import NANOSECONDS
from palm.sim.services import sockets
from palm.sim.services.advice import INHERITED_KIND, client_kind
from palm.sim.services.transport import open_transport, upgrade_to_tls
from palm.sim.user_code import sandbox
from palm.sim.user_code.concurrency.callers import current_callers, inherit
from palm.sim.user_code.concurrency.orphans import OwnedByProcess, remove_from_weak_dictionaries, silence_finalizers
from palm.sim.user_code.concurrency.stacks import greenlet
from palm.sim.user_code.concurrency.threads import thread_identity
from palm.sim.user_code.concurrency.unwinding import close_completely
from palm.sim.user_code.effects import Process
from palm.sim.user_code.environment import Environment, current_environment
from palm.sim.user_code.origin import INHERITED, current_origin
from palm.sim.user_code.unsupported.refusals import NO_NETWORK
from palm.sim.user_code.unsupported.refused_calls import refusal

Ts = TypeVarTuple("Ts")

_log = logging.getLogger("palm.sim")


class _TimerHandle(asyncio.TimerHandle):
    __slots__ = ("timer",)
    timer: Timer


class SimEventLoop(OwnedByProcess, asyncio.AbstractEventLoop):
    """The asyncio event loop of one simulated process.

    The simulator runs the loop's callbacks, so `run_forever` and `run_until_complete` are not available.
    """

    def __init__(self, scheduler: Process, environment: Environment) -> None:
        self._scheduler = self.process = scheduler
        self._environment = environment
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._wrapped: dict[asyncio.Task[Any], Any] = {}
        """The coroutines that `wrap_coroutine` has replaced. They must be closed if their task never starts."""
        self._generators: WeakKeyDictionary[AsyncGenerator[Any, Any], None] = WeakKeyDictionary()
        """The async generators that have started on this loop, oldest first."""
        self._outer_hooks = sys.get_asyncgen_hooks()
        self._numbers = count(1)
        self.wrap_coroutine: Callable[[Any], Any] | None = None
        """Returns the coroutine that a new task runs in place of the given one."""
        self._ready: deque[asyncio.Handle] = deque()
        """A queue whose first entry is the callback that is running. The other entries are the callbacks that became
        due while the running callback was blocked.
        """
        self.turn_began_at: int | None = None
        """When the running callback and those that were ready with it began, or None if the loop is idle."""
        self.turn_waiters: list[Callable[[], None]] = []
        """The process calls these once those callbacks have run."""
        self._outer: tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None] = (None, None)
        self._blocked_task: asyncio.Task[Any] | None = None
        self._stack: greenlet | None = None
        self._default_executor: Any = None
        self._running = False
        self._closed = False
        self._exception_handler: Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None = None

    def run(
        self, function: Callable[[Any], Awaitable[Any]], item: Any, ended: Callable[[asyncio.Task[Any]], None]
    ) -> asyncio.Task[Any]:
        """Start the coroutine `function(item)` from outside the event loop, and return its task.

        When the task finishes, `ended(task)` is called in the simulated process, but without the patched clocks and I/O
        that user code sees. An exception raised by `ended` aborts the simulation.
        """

        async def call() -> Any:
            return await function(item)

        task = self.create_task(call())
        task.add_done_callback(lambda task: self._scheduler.call_soon(partial(ended, task)))
        return task

    def unfinished_tasks(self) -> list[asyncio.Task[Any]]:
        return [task for task in self._tasks if not task.done()]

    @property
    def blocked_frame(self) -> FrameType | None:
        """The innermost frame of a callback that is blocked."""
        return None if self._stack is None else self._stack.gr_frame

    def run_main(self, main: Coroutine[Any, Any, Any]) -> Any:
        """Block the calling thread until `main` ends, cancel the other tasks and close, as `asyncio.run` does."""
        self._scheduler.at_end(self.crash)
        task = self.create_task(main)
        try:
            self._wait_for(task)
        except SystemExit:  # not `finally`, because a killed process cleans nothing up
            self._shut_down()
            raise
        self._shut_down()
        return task.result()

    def _shut_down(self) -> None:
        remaining = self.unfinished_tasks()
        for task in remaining:
            task.cancel()
        for task in remaining:  # only now, because one task's clean-up may await another
            self._wait_for(task)
        self._wait_for_threads()
        self._closed = True

    def _wait_for_threads(self) -> None:
        """Do nothing, because only a `ThreadEventLoop` keeps track of its threads."""

    def _wait_for(self, future: asyncio.Future[Any]) -> None:
        wake = self._scheduler.make_waker()
        future.add_done_callback(lambda future: wake())
        self._scheduler.park()

    def crash(self) -> None:
        """Stop the event loop of a crashed process permanently. The loop's coroutines stay suspended until the
        simulation is closed.
        """
        self._closed = True
        silence_finalizers()
        for task in self._tasks:
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # private; the task is killed deliberately
        self._scheduler.stacks.at_close(partial(self._close_coroutines, list(self._generators)))
        self._scheduler.stacks.at_close(lambda: remove_from_weak_dictionaries([self, *self._tasks]))

    def enter(self) -> None:
        """Make this loop the current thread's running loop."""
        outer = events._get_running_loop()
        # Since Python 3.14 a thread has one current task, whichever loop it belongs to.
        outer_task = None if outer is None else asyncio.current_task(outer)
        if outer is not None and outer_task is not None:
            tasks._leave_task(outer, outer_task)
        self._outer = outer, outer_task
        self._outer_hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(self._generators.setdefault, None)
        events._set_running_loop(self)
        self._running = True
        if self._blocked_task is not None:
            tasks._enter_task(self, self._blocked_task)

    def leave(self) -> None:
        """Restore the event loop that the thread was running before `enter` was called. This method is called whenever
        a callback of this loop ends or blocks.
        """
        self._blocked_task = asyncio.current_task(self)
        if self._blocked_task is not None:
            tasks._leave_task(self, self._blocked_task)
        self._running = False
        outer, outer_task = self._outer
        sys.set_asyncgen_hooks(*self._outer_hooks)
        events._set_running_loop(outer)
        if outer is not None and outer_task is not None:
            tasks._enter_task(outer, outer_task)

    # -- the interface of an asyncio event loop ------------------------------------------------------------------

    def time(self) -> float:
        return self._scheduler.monotonic() / NANOSECONDS

    def call_soon(
        self, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if not self._closed:
            self._scheduler.call_soon(partial(self._call, handle))
        return handle

    call_soon_threadsafe = call_soon

    def call_later(
        self, delay: float, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self._call_at_ns(self._scheduler.monotonic() + round(delay * NANOSECONDS), callback, args, context)

    def call_at(
        self, when: float, callback: Callable[[Unpack[Ts]], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        when_ns = round(when * NANOSECONDS)
        if when > self.time():  # anyio asks again until the clock has passed its deadline, however close that is
            when_ns = max(when_ns, self._scheduler.monotonic() + 1)
        return self._call_at_ns(when_ns, callback, args, context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self, coro: Any, *, name: str | None = None, context: Context | None = None, **options: Any
    ) -> asyncio.Task[Any]:
        # asyncio's own counter would continue from one run to the next.
        name = name or f"Task-{next(self._numbers)}"
        if context is None and self._scheduler.observers:  # a library may send a request from a task of its own
            context = copy_context()
            context.run(INHERITED.set, current_origin())
            context.run(INHERITED_KIND.set, client_kind())
        wrapped = coro if self.wrap_coroutine is None or not inspect.iscoroutine(coro) else self.wrap_coroutine(coro)
        task: asyncio.Task[Any] = asyncio.Task(wrapped, loop=self, name=name, context=context, **options)
        if wrapped is not coro:
            self._wrapped[task] = coro
        inherit(current_callers(), task)
        self._tasks[task] = None
        task.add_done_callback(self._forget)  # `python_internals` ignores only the loop's own methods
        return task

    def run_in_executor(self, executor: Any, func: Callable[[Unpack[Ts]], Any], *args: *Ts) -> asyncio.Future[Any]:
        """Run `func` in a simulated thread. The default executor has no limit on its number of threads."""
        executor = executor or self._default_executor
        if executor is not None and hasattr(executor, "_work_queue"):  # a pool of threads, and not of processes
            return asyncio.wrap_future(executor.submit(func, *args), loop=self)
        future = self.create_future()
        origin = current_origin()
        thread = thread_identity(self._scheduler, "asyncio")

        def run() -> None:
            INHERITED.set(origin)
            # Programs key connections by this name. Like a native id, it is unique among running threads, and reused.
            environment = current_environment()
            assert environment is not None, "a simulated thread has an environment"
            thread.name = f"asyncio_{environment.native_id}"
            try:
                result = func(*args)
            except (Exception, asyncio.CancelledError) as error:  # the future carries it to the caller
                self.call_soon(_end, future, future.set_exception, error)
            else:
                self.call_soon(_end, future, future.set_result, result)

        self._environment.start_thread(run, thread)
        return future

    def set_default_executor(self, executor: Any) -> None:
        self._default_executor = executor

    async def getaddrinfo(self, host: Any, port: Any, **hints: Any) -> Any:
        return sockets.resolve(host, port)

    async def sock_connect(self, sock: Any, address: Any) -> None:
        await sock.connect_async(address)

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, *, sock: Any = None, **options: Any
    ) -> Any:
        """Connect to a simulated service. TLS options are ignored."""
        return open_transport(self, protocol_factory(), sock or await sockets.connect(host, port))

    async def start_tls(self, transport: Any, protocol: Any, sslcontext: Any, **options: Any) -> Any:
        return upgrade_to_tls(transport, protocol, sslcontext)

    def is_running(self) -> bool:
        return self._running

    def is_closed(self) -> bool:
        return self._closed

    def get_debug(self) -> bool:
        return False

    def set_debug(self, enabled: bool) -> None:
        """Do nothing, because debug mode would read the real clock."""

    def get_task_factory(self) -> None:
        return None

    def get_exception_handler(self) -> Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None:
        return self._exception_handler

    def set_exception_handler(
        self, handler: Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None
    ) -> None:
        self._exception_handler = handler

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._closed:
            return
        if self._exception_handler is not None:
            self._exception_handler(self, context)
        else:
            self.default_exception_handler(context)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Log an unhandled exception, such as one from a task that nobody awaits, as a real event loop does."""
        _log.error("in an async handler: %s", context.get("message"), exc_info=context.get("exception"))

    async def shutdown_asyncgens(self) -> None:
        """Do nothing, because generators are closed together with their tasks."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Do nothing, because the threads end with their process."""

    # -- internals -----------------------------------------------------------------------------------------------

    def _call_at_ns(
        self, when: int, callback: Callable[..., object], args: tuple[Any, ...], context: Context | None
    ) -> asyncio.TimerHandle:
        handle = _TimerHandle(when / NANOSECONDS, callback, args, self, context)
        handle.timer = self._scheduler.call_after(when - self._scheduler.monotonic(), partial(self._call, handle))
        return handle

    def _timer_handle_cancelled(self, handle: _TimerHandle) -> None:
        handle.timer.cancel()

    def _call(self, handle: asyncio.Handle) -> None:
        if handle.cancelled() or self._closed:
            return
        self._ready.append(handle)
        if self._stack is None:
            self._scheduler.stacks.start(self._run_callbacks, is_loop=True)
        elif len(self._ready) == 1:
            self._scheduler.stacks.resume(self._stack)

    def _run_callbacks(self) -> None:
        """Run callbacks in a greenlet, so that a blocking operation such as a commit blocks only this event loop.

        The event loop always uses the same greenlet, because SQLAlchemy creates greenlets of its own, and each of those
        expects to switch back to the greenlet that created it.
        """
        self._stack = self._scheduler.stacks.current()
        previous = sandbox.enter(self._environment)
        self.enter()
        try:
            while not self._closed:
                self._turn()
                if not self._ready:
                    self._scheduler.park()
        finally:
            self._stack = self.turn_began_at = None
            self._ready.clear()
            self.leave()
            sandbox.enter(previous)

    def _turn(self) -> None:
        self.turn_began_at = self._scheduler.monotonic()
        for _ in range(len(self._ready)):
            if not self._closed and not self._ready[0].cancelled():
                self._ready[0]._run()
            self._ready.popleft()
        self.turn_began_at = None
        while self.turn_waiters:
            self._scheduler.call_soon(self.turn_waiters.pop(0))

    def _close_coroutines(self, generators: list[AsyncGenerator[Any, Any]]) -> None:
        if not (self._tasks or generators or self._generators or self._wrapped):
            return  # entering the process would switch its globals
        with sandbox.entered(self._environment):
            for task in list(self._tasks):
                close_completely(task.get_coro())
            for generator in dict.fromkeys([*generators, *self._generators]):
                close_completely(generator)
            for task in list(self._tasks):  # a library's clean-up may have created more
                close_completely(task.get_coro())
            for coroutine in list(self._wrapped.values()):
                close_completely(coroutine)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        if task in self._wrapped:
            self._wrapped.pop(task).close()


class ThreadEventLoop(SimEventLoop):
    """The loop of a thread's `asyncio.run`.

    Its callbacks run in the thread's greenlet, so they own its reentrant locks, and `sys.exit` ends only the thread.
    """

    def __init__(self, scheduler: Process, environment: Environment) -> None:
        super().__init__(scheduler, environment)
        self._thread_ends: list[asyncio.Future[None]] = []
        """A future for each running thread of the default executor. Cancelling `to_thread` does not end its thread."""

    def is_running(self) -> bool:
        return not self._closed

    def run_in_executor(self, executor: Any, func: Callable[[Unpack[Ts]], Any], *args: *Ts) -> asyncio.Future[Any]:
        if executor or self._default_executor:
            return super().run_in_executor(executor, func, *args)
        ended = self.create_future()
        self._thread_ends.append(ended)
        ended.add_done_callback(self._thread_ends.remove)

        def run() -> Any:
            try:
                return func(*args)
            finally:
                self.call_soon(ended.set_result, None)

        return super().run_in_executor(None, run)

    def _wait_for_threads(self) -> None:
        while self._thread_ends:
            self._wait_for(self._thread_ends[0])

    def _wait_for(self, future: asyncio.Future[Any]) -> None:
        finished: list[object] = []
        future.add_done_callback(finished.append)  # its earlier callbacks must run too
        with self._scheduler.stacks.as_loop() as self._stack:
            self.enter()
            try:
                while not finished:
                    self._run_next_callback()
            finally:
                self.leave()

    def _run_next_callback(self) -> None:
        if not self._ready:
            self._scheduler.park()
        try:
            if not self._ready[0].cancelled():
                self._ready[0]._run()
        finally:
            self._ready.popleft()


def _end(future: asyncio.Future[Any], end: Callable[[Any], None], value: Any) -> None:
    if not future.done():
        end(value)


_UNSUPPORTED_ADVICE = {
    "run_forever": "the simulator runs the event loop: await, or return",
    "run_until_complete": "the simulator runs the event loop: await, or return",
    "stop": "the simulator runs the event loop: return from the handler",
    "close": "the simulator runs the event loop: return from the handler",
    "set_task_factory": "the simulated loop creates all tasks itself",
}
_IO_METHODS = (
    "add_reader", "add_signal_handler", "add_writer", "connect_accepted_socket", "connect_read_pipe",
    "connect_write_pipe", "create_datagram_endpoint", "create_server", "create_unix_connection",
    "create_unix_server", "getnameinfo", "remove_reader", "remove_signal_handler", "remove_writer",
    "sendfile", "sock_accept", "sock_recv", "sock_recv_into", "sock_recvfrom",
    "sock_recvfrom_into", "sock_sendall", "sock_sendfile", "sock_sendto", "subprocess_exec",
    "subprocess_shell",
)  # fmt: skip


def _refusal(name: str, advice: str) -> Callable[..., Any]:
    def refused(self: SimEventLoop, *args: Any, **kwargs: Any) -> Any:
        raise refusal(f"asyncio's {name} is not available in the simulator: {advice}", self._environment.world)

    return refused


for _name, _advice in (dict.fromkeys(_IO_METHODS, NO_NETWORK) | _UNSUPPORTED_ADVICE).items():
    setattr(SimEventLoop, _name, _refusal(_name, _advice))
