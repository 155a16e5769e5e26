"""Treats `cache.add` as a lock, in the caches that tests use in place of Redis or Memcached."""

from __future__ import annotations

import sys
from typing import Any

from palm.testing.suite_check.replay.locks.table import CACHE, LockTable

_LOCAL_CACHES = (
    ("django.core.cache.backends.locmem", "LocMemCache", "incr"),
    ("django.core.cache.backends.dummy", "DummyCache", "incr"),
    ("cachelib.simple", "SimpleCache", "inc"),
    ("flask_caching.backends.nullcache", "NullCache", "inc"),
)
"""The module and the class of each cache, and its method for incrementing."""


def watch_caches(locks: LockTable) -> None:
    for module, name, increment in _LOCAL_CACHES:
        if module in sys.modules:
            _watch(getattr(sys.modules[module], name), increment, locks)


def _watch(kind: Any, increment_name: str, locks: LockTable) -> None:
    real_add, real_delete, real_increment = kind.add, kind.delete, getattr(kind, increment_name)

    def add(cache: Any, key: object, *args: Any, **options: Any) -> Any:
        is_added = real_add(cache, key, *args, **options)
        if is_added and not locks.take("cache.add", CACHE, [str(key)], waits=False):
            real_delete(cache, key)
            return False
        return is_added

    def delete(cache: Any, key: object, *args: Any, **options: Any) -> Any:
        locks.release(str(key))
        return real_delete(cache, key, *args, **options)

    def increment(cache: Any, key: object, *args: Any, **options: Any) -> Any:
        locks.note_counter(str(key))
        return real_increment(cache, key, *args, **options)

    kind.add, kind.delete = add, delete
    setattr(kind, increment_name, increment)
