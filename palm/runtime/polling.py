"""Waits on a host's event loop for a condition that sends no notification."""

from __future__ import annotations

from math import inf
from typing import Callable

from palm.ports.host import Host


async def wait_until(host: Host, condition: Callable[[], object], interval_ns: int, timeout_ns: float = inf) -> None:
    """Check `condition` now and then every `interval_ns`, until it is true or `timeout_ns` has passed."""
    until = host.now() + timeout_ns
    while not condition() and host.now() < until:
        await host.sleep(interval_ns)
