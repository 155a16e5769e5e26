"""Planted bugs: typical mistakes of distributed systems, each put into one function of PALM, in memory.

They show what scenarios, checks and tests are worth. `palm simulate --score` (`palm.lab.score`) and PALM's own tests
use this table.
"""

from __future__ import annotations

from contextlib import AbstractContextManager

from palm.lab.planted import leaders, messages, registry, results, simulator, stores, user_code
from palm.lab.planted.bug import Planted

__all__ = ["PLANTED", "Planted", "planted"]

PLANTED = (*messages.BUGS, *leaders.BUGS, *results.BUGS, *registry.BUGS, *stores.BUGS, *user_code.BUGS, *simulator.BUGS)


def planted(name: str) -> AbstractContextManager[None]:
    """Within the block, PALM has the bug with this name."""
    [bug] = [bug for bug in PLANTED if bug.name == name]
    return bug.in_place()
