"""Gives each simulated thread its own attributes of `threading.local` objects.

All simulated threads run in one real thread, so they would otherwise share state such as Django's database connections.
Libraries keep the objects that exist before a simulation starts anywhere, so the search covers the whole heap.
"""

from __future__ import annotations

import gc
import threading
import weakref
from _thread import _local as NativeLocal
from types import CellType
from typing import Any, Self

from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.references import attributes_of, instances_of
from palm.sim.user_code.user_files import TOOLS, package_of

_SKIPPED = TOOLS | {"palm", "asyncio", "threading"}
_MISSING: Any = object()
_replaced: weakref.WeakValueDictionary[int, NativeLocal] = weakref.WeakValueDictionary()


class Local(NativeLocal):
    """A `threading.local` that distinguishes simulated threads as well as real ones."""

    __slots__ = ()

    def __new__(cls, /, *args: Any, **options: Any) -> Self:
        self = super().__new__(cls, *args, **options)
        _own_attributes(self, is_new=True)
        return self

    def __getattribute__(self, name: str) -> Any:
        own = _own_attributes(self)
        if own is None:
            return super().__getattribute__(name)
        if name == "__dict__":
            return own
        inherited = _class_attribute(self, name)
        if name in own and not hasattr(type(inherited), "__set__"):
            return own[name]
        if inherited is _MISSING:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        bind = getattr(type(inherited), "__get__", None)
        return inherited if bind is None else bind(inherited, self, type(self))

    def __setattr__(self, name: str, value: Any) -> None:
        own = _own_attributes(self)
        if own is None or hasattr(type(_class_attribute(self, name)), "__set__"):
            super().__setattr__(name, value)
        else:
            own[name] = value

    def __delattr__(self, name: str) -> None:
        own = _own_attributes(self)
        if own is None or hasattr(type(_class_attribute(self, name)), "__delete__"):
            super().__delattr__(name)
        elif own.pop(name, _MISSING) is _MISSING:
            raise AttributeError(name)


def share_locals(owner: threading.Thread, other: threading.Thread) -> None:
    """Give two simulated threads the same attributes in all `threading.local` objects."""
    vars(other)["_palm_locals"] = vars(owner).setdefault("_palm_locals", {})


def values_of_current_thread() -> list[Any]:
    """Return the attributes that all `threading.local` objects have in the running simulated thread."""
    of_thread = vars(threading.current_thread()).get("_palm_locals", {})
    return [value for attributes, _ in of_thread.values() for value in attributes.values()]


def values_of_native_locals() -> list[Any]:
    """Return the attributes of the `threading.local` objects that all simulated threads share.

    `separate_thread_locals` misses those that a test has created since the last import. This searches the whole heap.
    """
    native = (local for local in instances_of(NativeLocal) if not issubclass(type(local), Local))
    return [value for local in native for value in NativeLocal.__getattribute__(local, "__dict__").values()]


def _class_attribute(local: Local, name: str) -> Any:
    return next((vars(base)[name] for base in type(local).__mro__ if name in vars(base)), _MISSING)


def _own_attributes(local: Local, *, is_new: bool = False) -> dict[str, Any] | None:
    """Return the attributes of the running simulated thread, or None in a real one.

    At its first use in a thread, the object is initialized, unless it `is_new` and that is about to happen.
    """
    if current_process() is None:
        return None
    of_thread, key = vars(threading.current_thread()).setdefault("_palm_locals", {}), id(local)
    if key not in of_thread:
        of_thread[key] = {}, weakref.ref(local, lambda _: of_thread.pop(key, None))
        if not is_new and type(local).__init__ is not object.__init__:
            # A local keeps the arguments of its constructor for new threads, but only shows them to the collector.
            kept = gc.get_referents(local)[::-1]  # the values of slots come first
            args = next((part for part in kept if type(part) is tuple), ())
            named = next((part for part in kept if type(part) is dict and part and type(next(iter(part))) is str), {})
            type(local).__init__(local, *args, **named)
    attributes: dict[str, Any] = of_thread[key][0]
    return attributes


def separate_thread_locals() -> None:
    """Make `Local` the base of the native class's subclasses, and replace its plain instances with proxies.

    This is never undone, because later imports copy the references. Real threads see no difference.
    """
    for kind in NativeLocal.__subclasses__():
        if package_of(kind) not in _SKIPPED and not issubclass(kind, Local):
            kind.__bases__ = tuple(Local if base is NativeLocal else base for base in kind.__bases__)
    found = [local for local in instances_of(NativeLocal) if type(local) is NativeLocal and id(local) not in _replaced]
    _replaced.update({id(local): local for local in found})
    proxies = {id(local): _LocalProxy(local) for local in found}
    for owner in gc.get_referrers(*found) if found else ():
        if type(owner) is dict:
            if str(owner.get("__name__")).partition(".")[0] not in _SKIPPED:
                _replace_in_dict(owner, proxies)
        elif type(owner) is list and owner is not found:
            owner[:] = [proxies.get(id(item), item) for item in owner]
        elif type(owner) is CellType:
            owner.cell_contents = proxies[id(owner.cell_contents)]
        elif package_of(type(owner)) not in _SKIPPED:  # which includes the proxies
            for value, _, put, key in attributes_of(owner):
                if id(value) in proxies:
                    put(key, proxies[id(value)])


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
    """Forwards to a native `threading.local` in real threads, and to a `Local` in simulated ones."""

    __slots__ = ("_real", "_simulated")

    def __init__(self, real: NativeLocal) -> None:
        object.__setattr__(self, "_real", real)
        object.__setattr__(self, "_simulated", Local())

    def __getattribute__(self, name: str) -> Any:
        return Local if name == "__class__" else getattr(_target_of(self), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(_target_of(self), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(_target_of(self), name)


def _target_of(proxy: _LocalProxy) -> Any:
    return object.__getattribute__(proxy, "_real" if current_process() is None else "_simulated")
