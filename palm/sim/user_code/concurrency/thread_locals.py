"""Gives each simulated thread its own copy of the `threading.local` objects that exist before a simulation starts.

All simulated threads run in one real thread, so they would otherwise share state such as Django's database connections.
Libraries keep these objects anywhere, so the search covers the whole heap.
"""

from __future__ import annotations

import gc
import threading
from types import CellType
from typing import Any
from weakref import WeakValueDictionary

from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.references import attributes_of, instances_of
from palm.sim.user_code.user_files import TOOLS, package_of

_NativeLocal = threading.local
_SKIPPED = TOOLS | {"palm", "asyncio", "threading"}
_replaced: WeakValueDictionary[int, threading.local] = WeakValueDictionary()


def separate_thread_locals() -> None:
    """Replace the references to each native `threading.local` with a proxy.

    The replacement is never undone, because later imports copy it. Real threads see no difference.
    """
    found = [local for local in instances_of(_NativeLocal) if id(local) not in _replaced and _is_wanted(type(local))]
    _replaced.update({id(local): local for local in found})
    proxies = {id(local): _LocalProxy(local) for local in found}
    for owner in gc.get_referrers(*found) if found else ():
        if type(owner) is dict:
            if str(owner.get("__name__")).partition(".")[0] not in _SKIPPED:
                _replace_in_dict(owner, proxies)
        elif type(owner) is CellType:
            owner.cell_contents = proxies[id(owner.cell_contents)]
        elif package_of(type(owner)) not in _SKIPPED:  # which includes the proxies
            for value, _, put, key in attributes_of(owner):
                if id(value) in proxies:
                    put(key, proxies[id(value)])


def _is_wanted(kind: type) -> bool:
    """Return whether a proxy can replace a local of this class. It does not forward methods such as `__enter__`."""
    special = {name for base in kind.__mro__[:-2] for name, value in vars(base).items() if callable(value)}
    return package_of(kind) not in _SKIPPED and not special & {"__call__", "__enter__", "__getitem__", "__iter__"}


def _replace_in_dict(names: dict[Any, Any], proxies: dict[int, _LocalProxy]) -> None:
    replaced = {name: proxies[id(value)] for name, value in list(names.items()) if id(value) in proxies}
    # The interpreter caches class attributes, so a class must be changed with `setattr`.
    classes = [owner for owner in gc.get_referrers(names) if isinstance(owner, type)] if "__module__" in names else []
    for name, proxy in replaced.items():
        if classes:
            type.__setattr__(classes[0], name, proxy)
        else:
            names[name] = proxy


class _LocalProxy:
    """A `threading.local` that distinguishes simulated threads as well as real ones."""

    __slots__ = ("_real",)

    def __init__(self, real: threading.local) -> None:
        object.__setattr__(self, "_real", real)

    def __getattribute__(self, name: str) -> Any:
        return getattr(_own_copy(self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_own_copy(self), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(_own_copy(self), name)


def _own_copy(proxy: _LocalProxy) -> Any:
    real = object.__getattribute__(proxy, "_real")
    if current_process() is None:
        return real
    copies = vars(threading.current_thread()).setdefault("_palm_locals", {})
    if id(real) not in copies:
        # A local keeps the arguments of its constructor for new threads, but only shows them to the collector.
        kept = gc.get_referents(real)
        args = next((part for part in kept if type(part) is tuple), ())
        named = next((part for part in kept if type(part) is dict and part and type(next(iter(part))) is str), {})
        copies[id(real)] = type(real)(*args, **named)
    return copies[id(real)]
