"""Marks the time in which a test that calls `serve_web` runs, including the set-up that precedes the call.

Some rules apply only to such tests, but already to their fixtures and to the `setup` of their database.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from palm.sim.libraries.sqlalchemy.column_defaults import simulated_column_defaults

_depth = 0


@contextmanager
def running() -> Iterator[None]:
    """Apply the rules for web tests. Blocks may be nested, and an inner one also covers later imports."""
    global _depth
    _depth += 1
    try:
        with simulated_column_defaults():
            yield
    finally:
        _depth -= 1


def is_running() -> bool:
    return _depth > 0
