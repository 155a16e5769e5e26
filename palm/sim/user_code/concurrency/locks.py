"""Simulated locks for user code, which are needed because all simulated threads share one real thread.

Blocking on a real lock would stop the whole simulation. A simulated thread that waits for a simulated lock is
suspended, while the thread that holds the lock continues to run. Outside the simulation, the simulated locks behave
like ordinary locks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from math import ceil
from typing import Any

from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code.concurrency.stacks import getcurrent
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.origin import current_message

allocate = threading.Lock
"""The real `threading.Lock` constructor, which creates a real lock even while the sandbox is installed."""


class Lock:
    """A replacement for `threading.Lock` that waits in simulated time.

    Unlike real processes, simulated processes can share a module-level lock. To keep a crash from blocking the other
    processes forever, a lock counts as released when the process that holds it dies.
    """

    def __init__(self) -> None:
        self._lock: Any = allocate()
        self._waiting: list[Callable[[], None]] = []
        self._holder: Any = None
        self.acquisitions = 0

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        environment = current_environment()
        self._release_if_orphaned()
        if environment is None or not blocking:
            if not self._lock.acquire(blocking, timeout):
                return False
        else:
            # Rounded up, so that a caller that waits for the rest of a timeout sees the clock advance.
            deadline = None if timeout < 0 else environment.monotonic() + ceil(timeout * NANOSECONDS)
            while not self._lock.acquire(False):
                remaining_ns = None if deadline is None else deadline - environment.monotonic()
                if remaining_ns is not None and remaining_ns <= 0:
                    _note_expired_wait(environment.process)
                    return False
                if self._holder not in (None, environment.process):
                    self._holder.at_end(self._release_if_orphaned)
                environment.wait(self._waiting, remaining_ns)
        self._holder = None if environment is None else environment.process
        self.acquisitions += 1
        return True

    def release(self) -> None:
        self._holder = None
        self._lock.release()
        waiting, self._waiting[:] = list(self._waiting), []
        for wake in waiting:  # all of them, because the first may die before it takes the lock
            wake()

    def _release_if_orphaned(self) -> None:
        if self._holder is not None and not self._holder.alive:
            self.release()

    def locked(self) -> bool:
        return bool(self._lock.locked())

    def _at_fork_reinit(self) -> None:
        """Reset the lock after a fork. This method must exist because standard library modules look it up when they are
        imported.
        """
        self._lock._at_fork_reinit()
        self._waiting.clear()

    __enter__ = acquire

    def __exit__(self, *raised: object) -> None:
        self.release()


def _note_expired_wait(process: Any) -> None:
    """An exception that follows is a timeout, whatever its class is."""
    if process is not None and current_message() is not None:
        process.state.wait_expired_ns = process.kernel.now


class RLock:
    """A replacement for `threading.RLock`, which is owned by a simulated thread instead of a real one."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._owner: object = None
        self._count = 0

    @property
    def acquisitions(self) -> int:
        return self._lock.acquisitions

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if not self._is_owned():
            if not self._lock.acquire(blocking, timeout):
                return False
            self._owner, self._count = _current_owner(), 0
        self._count += 1
        return True

    def release(self) -> None:
        if not self._is_owned():
            raise RuntimeError("cannot release un-acquired lock")
        self._count -= 1
        if not self._count:
            self._owner = None
            self._lock.release()

    def locked(self) -> bool:
        """Return whether the lock is held, as `threading.RLock.locked` does from Python 3.14 on."""
        return self._lock.locked()

    __enter__ = acquire

    def __exit__(self, *raised: object) -> None:
        self.release()

    # The standard library expects these methods of a reentrant lock.

    def _at_fork_reinit(self) -> None:
        self._lock._at_fork_reinit()
        self._owner, self._count = None, 0

    def _recursion_count(self) -> int:
        return self._count if self._is_owned() else 0

    def _is_owned(self) -> bool:
        return self._owner is _current_owner()

    def _release_save(self) -> int:
        count, self._count, self._owner = self._count, 0, None
        self._lock.release()
        return count

    def _acquire_restore(self, count: int) -> None:
        self._lock.acquire()
        self._count, self._owner = count, _current_owner()


def _current_owner() -> object:
    try:
        return getcurrent()
    except RuntimeError:  # Python is exiting, and only finalizers still take locks
        return threading.main_thread()


SIMULATED: dict[type, type[Lock] | type[RLock]] = {type(threading.Lock()): Lock, type(threading.RLock()): RLock}
"""The replacement for each type of real lock."""


class _LockClass(type):
    """The metaclass of the replacement for `threading.Lock`. From Python 3.13 on, the real `threading.Lock` can be used
    in `isinstance` and in type unions such as `Lock | None`. This metaclass gives the replacement the same abilities.
    """

    make: Callable[..., Any]
    kinds: tuple[type, ...]

    def __call__(cls, *args: Any, **kwargs: Any) -> Any:
        return cls.make(*args, **kwargs)

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, cls.kinds)


def lock_factory(real: Callable[..., Any], kind: type[Lock] | type[RLock]) -> Callable[..., Any]:
    """Return a replacement for the lock constructor `real`.

    The replacement creates a simulated lock of the class `kind` when user code calls it, and a real lock otherwise.
    """

    def make(*args: Any, **kwargs: Any) -> Any:
        return real(*args, **kwargs) if current_environment() is None else kind()

    if not isinstance(real, type):
        return make
    return _LockClass(real.__name__, (), {"make": staticmethod(make), "kinds": (real, kind)})
