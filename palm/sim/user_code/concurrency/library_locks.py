"""Lets the requests of a web test wait for a lock that a library has created on import.

Dramatiq, for example, holds a class's lock during its first request to Redis. All simulated threads share one real
thread, so a second request that waited for the real lock would stop the simulation. Reentrant locks never block that
thread, and stay as they are.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from palm.sim.user_code.concurrency.locks import Lock, allocate
from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.patching.references import ModuleScan
from palm.sim.user_code.user_files import TOOLS, is_library

_REAL_LOCK = type(allocate())
_scan = ModuleScan()
_places: list[tuple[ModuleType | type, str]] = []
"""The modules and classes of libraries that hold a lock, with its name."""


class _LibraryLock(Lock):
    """Wraps the library's own lock, which real threads and conditions may be using at the same time."""

    def __init__(self, real: Any) -> None:
        super().__init__()
        self._lock = real

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        environment = current_environment()
        if environment is None or self._holder is not None:
            return super().acquire(blocking, timeout)
        if not self._lock.acquire(blocking, timeout):  # only a real thread can hold it, and will release it
            return False
        self._holder = environment.process
        return True

    __enter__ = acquire

    def release_after_simulation(self) -> None:
        if self._holder is not None:
            self._waiting.clear()
            self.release()


@contextmanager
def simulated_library_locks() -> Iterator[None]:
    """Replace the locks in the modules and classes of all imported libraries. The simulation must end in the block."""
    _find_new_locks()
    patches = Patches()
    wrappers: dict[object, _LibraryLock] = {}
    for holder, name in _places:
        if type(real := vars(holder).get(name)) is _REAL_LOCK:
            patches.set(holder, name, wrappers.setdefault(real, _LibraryLock(real)))
    try:
        yield
    finally:
        patches.restore()
        for wrapper in wrappers.values():
            wrapper.release_after_simulation()


def _find_new_locks() -> None:
    for name in _scan.new_names():
        _scan.known.add(name)
        module = sys.modules.get(name)
        if type(module) is not ModuleType or name.partition(".")[0] in TOOLS:
            continue
        if is_library(vars(module).get("__file__") or ""):
            # Not `isinstance`, which would make lazy proxies load their targets.
            classes = [value for value in list(vars(module).values()) if issubclass(type(value), type)]
            for holder in (module, *(kind for kind in classes if vars(kind).get("__module__") == name)):
                _places.extend((holder, key) for key, value in list(vars(holder).items()) if type(value) is _REAL_LOCK)
