"""Cached signatures and type hints of a server's methods.

Each method is inspected several times whenever an instance starts, and a simulated test starts many instances of the
same class.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import lru_cache
from types import FunctionType, MethodType
from typing import Any, get_type_hints

MAX_CACHED_METHODS = 256


def call_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the result of `inspect.signature`."""
    if type(function) is MethodType and type(function.__func__) is FunctionType:
        return _method_signature(function.__func__)
    return inspect.signature(function)


def resolved_hints(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Return the result of `typing.get_type_hints`, including `Annotated` metadata."""
    if type(function) is MethodType and type(function.__func__) is FunctionType:
        return _method_hints(function.__func__)
    return get_type_hints(function, include_extras=True)


def clear_caches() -> None:
    """Release the cached methods. This must be called when the names in their hints may refer to other classes."""
    _method_signature.cache_clear()
    _method_hints.cache_clear()


@lru_cache(maxsize=MAX_CACHED_METHODS)
def _method_signature(function: FunctionType) -> inspect.Signature:
    return inspect.signature(MethodType(function, object()))


@lru_cache(maxsize=MAX_CACHED_METHODS)
def _method_hints(function: FunctionType) -> Mapping[str, Any]:
    return get_type_hints(function, include_extras=True)
