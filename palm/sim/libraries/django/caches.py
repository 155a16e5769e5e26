"""Django's caches: each simulated server process has its own in-memory ones, and those in tables are not data."""

from __future__ import annotations

import sys
from collections import defaultdict
from functools import partial
from typing import Any

from palm.sim.libraries.wrappers import loaded_class
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.patching.patches import Patches

MODULE = "django.core.cache.backends.locmem"
PRIVATE_NAMES = {f"{MODULE}:LocMemCache.{name}": "each process has its own" for name in ("_cache", "_expire_info")}

are_inherited = False
"""Whether a process starts with the entries from before the simulation, as the replay of a test's request needs."""


def separate_caches(backend: type, patches: Patches) -> None:
    """Patch `LocMemCache`, whose instances all keep their entries in the same global dicts.

    The test, its clients and its services count as one process.
    """
    tables: defaultdict[object, dict[int, Any]] = defaultdict(dict)

    def own_table(name: str, cache: object) -> Any:
        process, shared = current_process(), vars(cache)[name]
        own = tables[process if process is not None and process.state.is_server else None]
        if id(shared) not in own:
            own[id(shared)] = shared.copy() if are_inherited else type(shared)()
        return own[id(shared)]

    def remember(name: str, cache: object, shared: object) -> None:
        vars(cache)[name] = shared

    for name in ("_cache", "_expire_info"):
        if name not in vars(backend):
            patches.set(backend, name, property(partial(own_table, name), partial(remember, name)))


def table_names() -> set[str]:
    """Return the tables that `CACHES` names, in lower case. The `LOCATION` of another backend is not a table."""
    base = loaded_class("django.core.cache.backends.db", "DatabaseCache")
    if base is None or not sys.modules["django.conf"].settings.configured:
        return set()
    tables = set()
    for options in sys.modules["django.conf"].settings.CACHES.values():
        module, _, name = options.get("BACKEND", "").rpartition(".")
        if issubclass(loaded_class(module, name) or object, base):
            tables.add(options.get("LOCATION", "").lower())
    return tables
