"""Keeps the listeners that a request adds to a class, such as `Session` or a model, in that request's process.

SQLAlchemy stores them in deques that all processes would share. Their contents cannot be swapped like other globals,
because a paused process may be iterating over them. So each process's changes are applied whenever a deque is read.
"""

from __future__ import annotations

import re
import sys
from collections import defaultdict, deque
from collections.abc import Callable
from functools import partial, partialmethod
from traceback import walk_stack
from typing import Any, NamedTuple

from palm.sim.user_code.effects import current_process
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.user_files import is_user_file

MODULE = "sqlalchemy.event"
PRIVATE_NAMES = {
    **{f"{MODULE}.registry:_EventKey.{name}": "all changes pass through it" for name in ("base_listen", "remove")},
    f"{MODULE}.registry:_EventKey.contains": "the answer depends on the process",
    f"{MODULE}.registry:_EventKey._key": "it identifies a registration",
    f"{MODULE}.registry:_EventKey._listen_fn": "the listener with its wrappers, such as that of `once`",
    f"{MODULE}.registry:_key_to_collection": "it has the listeners from before the processes started",
    f"{MODULE}.attr:_ClsLevelDispatch._clslevel": "it tells which class a deque belongs to",
    f"{MODULE}.attr:_EmptyListener.parent_listeners": "the deque of a class",
    f"{MODULE}.attr:_ListenerCollection.parent_listeners": "likewise",
    f"{MODULE}.attr:_ListenerCollection.listeners": "the deque of a model's mapper",
}
_EVENT_MODULES = re.compile(r"sqlalchemy\.(.*\.)?events?\b")


class _Change(NamedTuple):
    """A listener that a process has added or removed. `action` is `insert`, `append` or `remove`."""

    action: str
    key: object
    collection: object
    target: Any
    listener: object


_changes: defaultdict[object, list[_Change]] = defaultdict(list)


def separate_listeners(event: Any) -> None:
    """Patch `sqlalchemy.event` for the rest of this real process."""
    key, collection = event.registry._EventKey, event.attr._ListenerCollection
    slots = event.attr._EmptyListener.parent_listeners, collection.parent_listeners, collection.listeners
    for slot in slots:
        setattr(slot.__objclass__, slot.__name__, property(partial(_listeners, slot), slot.__set__))
    for name, method in {"base_listen": _listen, "remove": _remove, "contains": _contains}.items():
        setattr(key, name, partialmethod(method, getattr(key, name)))


def _listen(key: Any, real: Callable[..., None], *args: Any, **options: Any) -> None:
    if not _belongs_to_process(key):
        return real(key, *args, **options)
    target = key.dispatch_target
    collection = getattr(target.dispatch, key.identifier).for_modify(target.dispatch)
    action = "insert" if options.get("insert") else "append"
    # SQLAlchemy ignores a repeated registration, except with a class of its own.
    if isinstance(target, type) or collection not in _registrations(key):
        _changes[current_process()].append(_Change(action, key._key, collection, target, key._listen_fn))


def _remove(key: Any, real: Callable[..., None]) -> None:
    if not _belongs_to_process(key) or not key.contains():
        return real(key)
    for collection, listener in _registrations(key).items():
        _changes[current_process()].append(_Change("remove", key._key, collection, key.dispatch_target, listener))


def _contains(key: Any, real: Callable[..., bool]) -> bool:
    return bool(_registrations(key)) if current_process() in _changes else real(key)


def _registrations(key: Any) -> dict[object, object]:
    """Return the collections in which the running process has a key's listener, each with that listener."""
    inherited = sys.modules[MODULE].registry._key_to_collection.get(key._key, {})
    found = {collection(): listener() for collection, listener in inherited.items()}
    for change in _changes.get(current_process(), ()):
        if change.key == key._key:
            found[change.collection] = None if change.action == "remove" else change.listener
    return {collection: listener for collection, listener in found.items() if listener is not None}


def _belongs_to_process(key: Any) -> bool:
    """The listeners of imports and libraries stay shared, because only the first process would add them."""
    is_for_class = isinstance(key.target, type) or isinstance(key.dispatch_target, type)
    if not is_for_class or current_process() is None or is_importing():
        return False
    frames = (frame for frame, _ in walk_stack(sys._getframe(2)))
    caller = next(frame for frame in frames if not _EVENT_MODULES.match(frame.f_globals.get("__name__", "")))
    return is_user_file(caller.f_code.co_filename)


def _listeners(slot: Any, owner: Any) -> Any:
    """Return the deque in a slot, or a copy if the running process has changed it."""
    shared = slot.__get__(owner)
    if not _changes:
        return shared
    collection = owner if slot.__name__ == "listeners" else owner.parent
    changes = [change for change in _changes.get(current_process(), ()) if change.collection is collection]
    if changes and collection is not owner:
        kind = next(kind for kind, listeners in collection._clslevel.items() if listeners is shared)
        changes = [change for change in changes if issubclass(kind, change.target)]
    own = deque(shared) if changes else shared
    for change in changes:
        if change.action != "remove":
            own.insert(0 if change.action == "insert" else len(own), change.listener)
        elif change.listener in own:
            own.remove(change.listener)
    return own
