"""Waits on a host's event loop for a condition that sends no notification, or for the registry to answer."""

from __future__ import annotations

from math import inf
from typing import Awaitable, Callable, TypeVar

from palm.errors import RegistryError
from palm.ports.host import Host

Value = TypeVar("Value")


async def wait_until(host: Host, condition: Callable[[], object], interval_ns: int, timeout_ns: float = inf) -> None:
    """Check `condition` now and then every `interval_ns`, until it is true or `timeout_ns` has passed."""
    until = host.now() + timeout_ns
    while not condition() and host.now() < until:
        await host.sleep(interval_ns)


async def retry_request(
    host: Host, request: Callable[[], Awaitable[Value]], delay_ns: int, on_error: Callable[[RegistryError], None]
) -> Value:
    """Repeat a request to the registry until it succeeds, waiting `delay_ns` after each failure."""
    while True:
        try:
            return await request()
        except RegistryError as error:
            on_error(error)
            await host.sleep(delay_ns)
