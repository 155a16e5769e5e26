"""The job of `keyed_totals` with a million users, whose states do not fit into PALM's cache.

Each user has two events.
"""

from __future__ import annotations

from bench.harness.figures import Figure
from bench.keyed_streams.keyed_totals import compare


def measure(*, smoke: bool, rounds: int) -> Figure:
    users = 1_000 if smoke else 1_000_000
    return compare("keyed_million", 2 * users, users, rounds)
