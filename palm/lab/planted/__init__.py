"""Planted bugs: typical distributed-systems mistakes, each injected into one of PALM's functions in memory.

The planted bugs show whether the scenarios, checks and tests can detect real bugs. `palm simulate --score`
(`palm.lab.score`) and PALM's own tests use the bugs that this package lists.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from palm.lab.planted import (
    durable,
    fast_path,
    leaders,
    messages,
    registry,
    results,
    scheduling,
    simulator,
    stores,
    tasks,
    user_code,
)
from palm.lab.planted.bug import Planted

__all__ = ["PLANTED", "Planted", "planted"]

PLANTED = (
    *messages.BUGS,
    *scheduling.BUGS,
    *fast_path.BUGS,
    *leaders.BUGS,
    *results.BUGS,
    *registry.BUGS,
    *stores.BUGS,
    *user_code.BUGS,
    *durable.BUGS,
    *tasks.BUGS,
    *simulator.BUGS,
)


def planted(name: str) -> AbstractContextManager[None]:
    """Return a context manager that plants the named bug for the duration of the block."""
    [bug] = [bug for bug in PLANTED if bug.name == name]
    return bug.applied()
