"""The methods through which an application consults Redis or a cache."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from palm.sim.libraries.wrappers import calling_first, holder_of

_REDIS = "Redis.execute_command", "Pipeline.execute_command"
METHODS = {
    "redis.client": _REDIS,
    "redis.asyncio.client": _REDIS,
    "django.core.cache.backends.base": ("BaseCache.make_key",),
    "cachelib.simple": ("SimpleCache.get", "SimpleCache.has", "SimpleCache.add"),
}
"""The methods of each module."""


def watch_uses(on_use: Callable[[], None], methods: tuple[str, ...], module: Any) -> None:
    for method in methods:
        kind, name = holder_of(module, method)
        setattr(kind, name, calling_first(lambda cache, key: on_use(), getattr(kind, name)))
