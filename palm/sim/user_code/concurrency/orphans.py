"""Disposes of the async clients, connection pools and tasks whose simulated process has died.

Without this module, the garbage collector would emit their "never closed" warnings during some later test, or could not
free them at all.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any

CLASSES = {
    "aiohttp.client": ("ClientSession",),
    "aiohttp.client_reqrep": ("ClientResponse",),
    "aiohttp.connector": ("BaseConnector", "Connection"),
    "aiosqlite.core": ("Connection",),
    "asyncio.streams": ("StreamWriter",),
    "redis.asyncio.client": ("Redis",),
    "redis.asyncio.connection": ("AbstractConnection",),
}
_LINKS = ("connection", "_writer", "_loop", "_tx")
"""The chain of attribute names that leads from an async client object to its event loop, or to the queue of its worker
thread.
"""
_silenced: set[type] = set()


class OwnedByProcess:
    """A mixin for objects that belong to a simulated process. The attribute `process` holds the owning process, and may
    be None.
    """

    process: Any


def silence_finalizers() -> None:
    """Wrap the `__del__` methods of the loaded async client classes, so that a client object's finalizer does nothing
    if the simulated process that owned the object has died.

    This patch is never undone, because finalizers can run at any later time.
    """
    for module, names in CLASSES.items():
        for name in names:
            kind = getattr(sys.modules.get(module), name, None)
            if kind is not None and kind not in _silenced and "__del__" in vars(kind):
                _silenced.add(kind)
                kind.__del__ = _unless_orphaned(kind.__del__)


def _unless_orphaned(real: Callable[[Any], None]) -> Callable[[Any], None]:
    def __del__(self: Any) -> None:
        owner = self
        for link in _LINKS:
            owner = getattr(owner, link, owner)
        if not isinstance(owner, OwnedByProcess) or owner.process is None or owner.process.alive:
            real(self)

    return __del__


def remove_from_weak_dictionaries(orphans: Iterable[object]) -> None:
    """Tell the weak dictionaries that have these objects that they are gone.

    A library such as anyio keeps its state of each task and loop in a `WeakKeyDictionary`, with values that refer to
    their keys. It deletes an entry when the task ends, so one that was killed would keep its whole simulation alive.
    """
    for orphan in orphans:
        for reference in weakref.getweakrefs(orphan):
            remove = getattr(reference, "__callback__", None) if isinstance(reference, weakref.ref) else None
            if type(remove) is FunctionType and remove.__module__ == "weakref":  # not a finalizer of somebody's own
                remove(reference)
