"""Deterministic threads: `Thread`, `ThreadPoolExecutor` and libraries built on them, such as aiosqlite.

A thread that user code starts becomes a greenlet of its simulated process. A simulated thread is never preempted, and
runs until it sleeps, waits or performs I/O.
"""

from __future__ import annotations

import _thread
import copy
import queue
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any

from palm.errors import HarnessError
from palm.sim.user_code.concurrency.callers import current_callers, inherit
from palm.sim.user_code.concurrency.locks import Lock, RLock, allocate, lock_factory
from palm.sim.user_code.concurrency.orphans import OwnedByProcess
from palm.sim.user_code.concurrency.thread_locals import Local, share_locals
from palm.sim.user_code.effects import Process, current_process
from palm.sim.user_code.environment import Environment, current_environment, outside_user_code
from palm.sim.user_code.environment import thread as running
from palm.sim.user_code.origin import INHERITED, current_origin, is_importing
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.processes.process_state import LOOP_THREAD_ID
from palm.sim.user_code.unsupported.refusals import FOREIGN_POOL, TEST_WAIT, WAIT
from palm.sim.user_code.unsupported.refused_calls import refusal
from palm.sim.user_code.user_files import is_user_file

_STATE = "_palm_simulated"
_SERIAL = "_palm_serial"
_LOOP_IDENT = 1 << 32
"""Not a serial number, because taking one would change the random numbers of the threads that start later."""


def install(patches: Patches) -> None:
    """Patch the standard library's threads, locks and queues with simulated ones."""
    pools = import_module("concurrent.futures.thread").ThreadPoolExecutor
    patches.wrap(threading.Thread, "start", partial(_start, patches))
    patches.wrap(threading.Thread, "join", partial(_if_simulated, _SimThread.join))
    patches.wrap(threading.Thread, "is_alive", partial(_if_simulated, _SimThread.is_alive))
    patches.wrap(threading, "current_thread", _current_thread)
    patches.wrap(threading, "get_ident", _get_ident)
    patches.set(_thread, "get_ident", staticmethod(_low_level_ident(_thread.get_ident)))
    patches.replace(threading, "local", Local)
    patches.wrap(threading.Condition, "wait", _wait)
    patches.replace(threading, "RLock", lock_factory(threading.RLock, RLock))
    # Conditions create their locks with this. From Python 3.13 on it is not `Lock` itself.
    patches.wrap(threading, "_allocate_lock", lambda real: lock_factory(real, Lock))
    patches.replace(threading, "Lock", lock_factory(allocate, Lock))
    patches.replace(queue, "SimpleQueue", SimpleQueue)
    patches.wrap(pools, "submit", _submit)
    patches.wrap(pools, "shutdown", _shutdown)
    patches.wrap(Future, "__init__", _numbered)
    patches.set(Future, "__hash__", _hash)


def simulate_thread_pool(pools: Any, patches: Patches) -> None:
    """Patch `ThreadPool` in the module `multiprocessing.pool`, whose threads wake each other through a real pipe."""
    pool, real_wait = pools.ThreadPool, pools.Pool._wait_for_updates

    def create(environment: Environment, self: Any, *args: Any, **options: Any) -> None:
        pools.Pool.__init__(self, *args, **options, context=SimpleNamespace(SimpleQueue=SimpleQueue))

    def wait_for_updates(sentinels: list[Any], notifier: Any) -> None:
        notifier.get() if isinstance(notifier, SimpleQueue) else real_wait(sentinels, notifier)

    def check_running(environment: Environment, self: Any) -> None:
        if getattr(self._change_notifier, "process", None) is not environment.process and environment.refuses:
            raise refusal(FOREIGN_POOL, environment.world)
        pools.Pool._check_running(self)

    if real_wait.__module__ != __name__:  # otherwise it is already patched
        patches.set(pools.Pool, "_wait_for_updates", staticmethod(wait_for_updates))
        patches.simulate(pool, "__init__", create)
        patches.simulate(pool, "_check_running", check_running)
        patches.simulate(pool, "_get_sentinels", lambda environment, self: [])


def separate_anyio_pool(pool_class: Any, patches: Patches) -> None:
    """Give each process its own worker threads of anyio, whose newer versions keep one global pool of them."""
    real = pool_class.submit

    def submit(pool: Any, *args: Any, **options: Any) -> Any:
        if (process := current_process()) is not None:
            if pool not in process.state.pools:
                process.state.pools[pool] = pool_class()
            pool = process.state.pools[pool]
        return real(pool, *args, **options)

    if real.__module__ != __name__:  # otherwise it is already patched
        patches.set(pool_class, "submit", submit)


class _SimThread:
    """The simulator's state for one `Thread` object."""

    def __init__(self, thread: threading.Thread, process: Process | None) -> None:
        self._thread = thread
        self._process = process
        self._running = Lock()
        self._running.acquire()

    def run(self) -> None:
        try:
            self._thread.run()
        except (Exception, SystemExit):  # reported by `threading.excepthook`, as in a real thread
            if self._process is not None and not self._process.alive:
                return
            self._thread._invoke_excepthook(self._thread)  # type: ignore[attr-defined]  # private
        self._running.release()

    def is_alive(self) -> bool:
        if self._process is None:  # it never started, so a finalizer must not warn that it cannot be stopped
            return self._running.locked() and current_environment() is not None
        return self._running.locked() and self._process.alive

    def join(self, timeout: float | None = None) -> None:
        environment = current_environment()
        if environment is None or not self.is_alive():
            return
        if environment.thread is self._thread:
            raise RuntimeError("cannot join current thread")
        if self._process is None:
            self.run()
        elif self._running.acquire(timeout=-1 if timeout is None else max(timeout, 0)):
            self._running.release()


def _start(patches: Patches, real: Callable[[threading.Thread], None]) -> Callable[[threading.Thread], None]:
    def start(self: threading.Thread) -> None:
        environment, process = current_environment(), current_process()
        if environment is None or not environment.refuses or is_importing():
            return real(self)
        if _STATE in vars(self):
            raise RuntimeError("threads can only be started once")
        simulated = vars(self)[_STATE] = _SimThread(self, process)
        if process is None:
            return None  # the server object is only created to list its functions, so the thread runs only if joined
        vars(self)["_ident"] = process.state.next_serial()
        origin = current_origin()

        def run() -> None:
            INHERITED.set(origin)
            simulated.run()

        environment.start_thread(run, self)
        # A pool joins its threads when the interpreter exits, by which time `Thread.join` is the real one again.
        patches.undo.append(partial(vars(self).update, join=simulated.join))
        return None

    return start


def _if_simulated(method: Callable[..., Any], real: Callable[..., Any]) -> Callable[..., Any]:
    def either(self: threading.Thread, *args: Any, **kwargs: Any) -> Any:
        simulated = vars(self).get(_STATE)
        return real(self, *args, **kwargs) if simulated is None else method(simulated, *args, **kwargs)

    return either


def _current_thread(real: Callable[[], threading.Thread]) -> Callable[[], threading.Thread]:
    def current_thread() -> threading.Thread:
        environment, process = current_environment(), current_process()
        if environment is None or process is None:
            return real()
        if environment.thread is not None:
            return environment.thread
        state = process.state
        if state.main_thread is None:
            state.main_thread = thread_identity(process, "MainThread")
        if not _is_server_loop(environment):
            return state.main_thread
        if state.loop_thread is None:
            state.loop_thread = _unstarted_thread("palm", _LOOP_IDENT)
            share_locals(state.main_thread, state.loop_thread)
        return state.loop_thread

    return current_thread


def _is_server_loop(environment: Environment) -> bool:
    """Whether this is the event loop of a PALM server, which has its own thread in production."""
    process = current_process() if environment.native_id == LOOP_THREAD_ID else None
    return process is not None and process.state.is_server and not process.state.is_web


def thread_identity(process: Process, name: str) -> threading.Thread:
    """Return a `Thread` object that represents a greenlet started by PALM.

    `threading.local` uses the returned object to give the greenlet its own thread-local data.
    """
    return _unstarted_thread(name, process.state.next_serial())


def _unstarted_thread(name: str, ident: int) -> threading.Thread:
    with outside_user_code():
        thread = threading.Thread(name=name)
    vars(thread)["_ident"] = ident
    return thread


def simulated_ident(environment: Environment) -> int | None:
    """Return the running thread's `ident`, or None in the main thread."""
    if environment.thread is not None:
        return environment.thread.ident
    return _LOOP_IDENT if _is_server_loop(environment) else None


def _get_ident(real: Callable[[], int]) -> Callable[[], int]:
    def get_ident() -> int:
        environment = current_environment()
        return real() if environment is None else simulated_ident(environment) or real()

    return get_ident


def _low_level_ident(real: Callable[[], int]) -> Callable[[], int]:
    """Wrap `_thread.get_ident` for the user's files only, because Django refuses a connection from another thread."""

    def get_ident() -> int:
        is_user_code = is_user_file(sys._getframe(1).f_code.co_filename)
        return threading.get_ident() if is_user_code else real()

    return get_ident


def _wait(real: Callable[..., bool]) -> Callable[..., bool]:
    """Wrap `Condition.wait` to raise an error if a wait has no timeout and no other thread could end it.

    Events, semaphores, barriers and queues are built on `Condition`, so the check applies to them too.
    """

    def wait(self: threading.Condition, timeout: float | None = None) -> bool:
        environment, process = current_environment(), current_process()
        if (
            environment is not None
            and environment.refuses
            and timeout is None
            and (process is None or not process.state.threads)
        ):
            raise refusal(WAIT, environment.world)
        if environment is None and timeout is None and running.test_clocks and threading.active_count() == 1:
            raise HarnessError(TEST_WAIT)
        return real(self, timeout)

    return wait


class SimpleQueue(OwnedByProcess, queue._PySimpleQueue):  # type: ignore[name-defined, misc]  # the C one would block
    """A `queue.SimpleQueue` that remembers the origin of each item. The origin is the source line that called `put`,
    and the message that user code was handling at that time.

    When a worker thread takes an item from the queue and performs I/O, the I/O is attributed to the item's remembered
    message and source line.
    """

    def __init__(self) -> None:
        super().__init__()
        self.process = current_process()

    def put(self, item: Any, block: bool = True, timeout: float | None = None) -> None:
        origin = None if current_environment() is None else current_origin()
        super().put((item, origin, current_callers()))

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        item, origin, callers = super().get(block, timeout)
        environment = current_environment()
        if origin is not None and environment is not None and environment.thread is not None:
            INHERITED.set(origin)
            inherit(callers)
        return item


def _submit(real: Callable[..., Future[Any]]) -> Callable[..., Future[Any]]:
    def submit(self: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        environment = current_environment()
        if environment is None or environment.process is not None or not environment.refuses:
            return real(_own_pool(self), fn, *args, **kwargs)
        future: Future[Any] = Future()  # there is no process yet in which a thread could run
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:  # the future carries it to the caller
            future.set_exception(error)
        return future

    return submit


def _shutdown(real: Callable[..., None]) -> Callable[..., None]:
    def shutdown(self: Any, *args: Any, **kwargs: Any) -> None:
        real(_own_pool(self), *args, **kwargs)

    return shutdown


def _own_pool(pool: Any) -> Any:
    """Return the current simulated process's own copy of a thread pool.

    All simulated processes see the same module-level pool object, but each process needs its own threads.
    """
    process = current_process()
    if process is None or getattr(pool._work_queue, "process", None) is process:
        return pool
    if pool not in process.state.pools:
        own = process.state.pools[pool] = copy.copy(pool)
        own._work_queue, own._threads, own._shutdown = SimpleQueue(), set(), False
        own._idle_semaphore, own._shutdown_lock = threading.Semaphore(0), threading.Lock()
    return process.state.pools[pool]


def _numbered(real: Callable[[Future[Any]], None]) -> Callable[[Future[Any]], None]:
    def __init__(self: Future[Any]) -> None:
        real(self)
        if (process := current_process()) is not None:
            vars(self)[_SERIAL] = process.state.next_serial()

    return __init__


def _hash(self: Future[Any]) -> int:
    """Return a hash for a future that does not depend on its memory address.

    `concurrent.futures.wait` and `as_completed` keep futures in sets, whose iteration order must be reproducible.
    """
    return vars(self).get(_SERIAL) or object.__hash__(self)
