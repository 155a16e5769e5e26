"""The default network latencies and service times, for simulations that do not set their own.

Each seed picks a scale, and each frame or message then samples around it. Some seeds therefore have a fast network and
slow functions, and others the reverse. Seed 0 has no jitter at all, which makes its runs the easiest to read. The times
are short, so that they change the order of events without breaking a test's own timeouts.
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
    """Return the service time for a server that has none configured."""
    if seed == 0:
        return ZERO
    return Uniform(0, DrawKey(seed, f"timing/service/{server}").random(0).choice(MAX_SERVICE_TIMES_NS))


def task_start_delay(seed: int) -> Distribution:
    """Return the delay before an `async def` function starts, which shuffles messages that arrive together."""
    return ZERO if seed == 0 else TASK_START
