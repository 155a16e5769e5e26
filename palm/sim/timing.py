"""The default network latencies and processing times, for simulations that do not set their own.

The seed determines a typical latency and a typical processing time, and each frame or message gets a random time near
that value. Some seeds have a fast network and slow functions, and others have a slow network and fast functions. Seed 0
uses constant times, which makes its runs the easiest to read. The default times are short, so that they change the
order of events without triggering a test's own timeouts.
"""

from __future__ import annotations

from palm.sim.draws import ZERO, Distribution, DrawKey, LogNormal, Uniform
from palm.sim.rules import Link

MEDIAN_LATENCIES_NS = (50_000, 100_000, 200_000)
LATENCY_TAIL = 5
"""The 99th percentile of the latency, as a multiple of its median."""
MAX_SERVICE_TIMES_NS = (10_000, 200_000, 1_000_000)
TASK_START = Uniform(0, 200_000)


def default_link(seed: int) -> Link:
    """Return the behaviour of network links that the test or scenario has not configured."""
    if seed == 0:
        return Link()
    median = DrawKey(seed, "timing/latency").random(0).choice(MEDIAN_LATENCIES_NS)
    return Link(LogNormal(median, LATENCY_TAIL * median))


def default_service_time(seed: int, server: str) -> Distribution:
    """Return the distribution of processing times per message, for a server that has none configured."""
    if seed == 0:
        return ZERO
    return Uniform(0, DrawKey(seed, f"timing/service/{server}").random(0).choice(MAX_SERVICE_TIMES_NS))


def task_start_delay(seed: int) -> Distribution:
    """Return the distribution of the delay before an `async def` function starts.

    The random delay varies the order in which messages that arrive together are processed.
    """
    return ZERO if seed == 0 else TASK_START
