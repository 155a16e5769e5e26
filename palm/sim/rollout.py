"""A rolling deploy in the simulator: the instances of a server are replaced one at a time."""

from __future__ import annotations

from collections.abc import Callable

from palm.errors import StartFailed
from palm.sim.cluster import Cluster, SimInstance

POLL_INTERVAL_NS = 50_000_000


class Rollout:
    """A rolling deploy in progress, returned by `Simulation.upgrade`.

    The deploy continues even if an instance is killed while being replaced.

    Attributes:
        replaced: The number of instances that run the new version.
        is_done: Whether all instances run the new version.
    """

    def __init__(
        self,
        cluster: Cluster,
        server: str,
        make: Callable[[], object],
        interval_ns: int,
        on_replace: Callable[[str, Callable[[], object]], None],
        can_proceed: Callable[[], bool],
    ) -> None:
        self.replaced = 0
        self.is_done = False
        self._cluster = cluster
        self._kernel = cluster.world.kernel
        self._make = make
        self._on_replace = on_replace
        self._can_proceed = can_proceed
        self._error: Exception | None = None
        self._failed: SimInstance | None = None
        self._kernel.spawn(self._replace_all(server, interval_ns), f"upgrade {server}")

    def wait(self, instances: int | None = None) -> None:
        """Run the simulation until the deploy has finished.

        Args:
            instances: The number of instances to wait for. If given, the method returns as soon as that many instances
                run the new version.

        Raises:
            StartFailed: If the new version does not start.
        """
        self._kernel.run_until(
            lambda: self.is_done or self._error is not None or (instances is not None and self.replaced >= instances)
        )
        if self._error is not None and self._failed is not None:
            self._failed.reported = self._failed.refused
            raise self._error

    async def _replace_all(self, server: str, interval_ns: int) -> None:
        instances = self._cluster.instances[server][: self._cluster.sizes[server]]
        await self._until(
            lambda: all(self._cluster.is_serving(instance) or not instance.is_up for instance in instances)
        )
        for instance in instances:
            if self.replaced:
                await self._pause(interval_ns)
            await self._replace(instance)
            if instance.refused is not None:
                self._error = StartFailed(f"the upgrade of {instance.name} failed: {instance.refused}")
                self._failed = instance
                return
            self.replaced += 1
        self.is_done = True

    async def _replace(self, instance: SimInstance) -> None:
        old = instance.host
        self._on_replace(instance.name, self._make)
        instance.make, instance.refused = self._make, None
        self._cluster.drain(instance)
        await self._until(lambda: old is None or not old.alive)
        if not instance.is_up:
            self._cluster.start(instance)
        await self._until(lambda: self._cluster.is_serving(instance) or instance.refused is not None)

    async def _pause(self, interval_ns: int) -> None:
        """Wait for `interval_ns` of simulated time, not counting periods in which an injected fault blocks the test."""
        while interval_ns > 0:
            await self._kernel.sleep(min(interval_ns, POLL_INTERVAL_NS))
            interval_ns -= POLL_INTERVAL_NS if self._can_proceed() else 0

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._kernel.sleep(POLL_INTERVAL_NS)
