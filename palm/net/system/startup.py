"""Keeps the garbage collector from slowing down the start of PALM's own processes."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing_without_gc() -> Iterator[None]:
    """Disable the garbage collector in the `with` block, and then exclude all existing objects from collection.

    Scanning modules during their import and at exit would take a quarter of a short process's CPU time. Use this only
    before user code has run, because the collector is always enabled afterwards.
    """
    gc.disable()
    yield
    gc.freeze()
    gc.enable()
