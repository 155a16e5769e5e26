"""Limits the size of a dict that remembers recent events."""

from __future__ import annotations

from typing import TypeVar

Key = TypeVar("Key")
Value = TypeVar("Value")


def put_bounded(entries: dict[Key, Value], key: Key, value: Value, limit: int) -> None:
    """Store an entry, and remove the oldest one if there are now more than `limit`. Not thread-safe."""
    entries[key] = value
    if len(entries) > limit:
        del entries[next(iter(entries))]
