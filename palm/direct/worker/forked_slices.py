"""Keeps a process that a function has forked from running the next rows of its parent's slice.

The executor ends such a child when its item returns, but one item is a whole slice of rows.
"""

from __future__ import annotations

import os
from typing import Protocol
from weakref import WeakSet


class _Stoppable(Protocol):
    is_slice_over: bool


_limits = WeakSet[_Stoppable]()


def stop_in_children(limit: _Stoppable) -> None:
    """End the current slice of `limit` in every child that is forked from now on."""
    _limits.add(limit)


def _end_slices() -> None:
    for limit in _limits:
        limit.is_slice_over = True


os.register_at_fork(after_in_child=_end_slices)
