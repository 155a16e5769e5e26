"""Keeps the speed of the machine out of tests of the real etcd client.

A request that should succeed gets a long timeout. Only one that cannot be answered gets a short one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from unittest.mock import patch

from palm.net.etcd.registry import EtcdRegistry, EtcdSettings
from palm.net.etcd.scheduler import AsyncioScheduler
from tests.support.etcd import PATIENT_S


class _SkippingScheduler(AsyncioScheduler):
    _skipped_ns = 0

    def now(self) -> int:
        return super().now() + self._skipped_ns

    async def sleep(self, duration: int) -> None:
        self._skipped_ns += duration
        await asyncio.sleep(0)


@asynccontextmanager
async def opened(settings: EtcdSettings) -> AsyncIterator[EtcdRegistry]:
    registry = EtcdRegistry(settings)
    try:
        yield registry
    finally:
        await registry.aclose()


@contextmanager
def timeout_of(registry: EtcdRegistry, seconds: float) -> Iterator[None]:
    """Replace the registry's `timeout_s` during the block."""
    with patch.object(registry.calls, "_timeout_ns", round(seconds * 1e9)):
        yield


@contextmanager
def without_backoff() -> Iterator[None]:
    """Registries that are opened in the block skip their pauses, so that refusals soon use up a long timeout."""
    with patch("palm.net.etcd.registry.AsyncioScheduler", _SkippingScheduler):
        yield


def wait_for_probes(registry: EtcdRegistry) -> None:
    """Keep the interval between probes, but give each probe a long timeout."""
    ping = registry.calls.endpoints.ping
    registry.calls.endpoints.ping = lambda endpoint, _: ping(endpoint, PATIENT_S * 10**9)
    registry.calls.probe_ns = PATIENT_S * 10**9  # the timeout for creating a watch
