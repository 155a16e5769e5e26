"""The gateway's view of the cluster's state. Requests that arrive while the cluster is being polled share the result of
that poll.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

from palm.errors import PalmError
from palm.gateway.history import History, log
from palm.gateway.remote import RemoteClient
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation, Observer

OBSERVE_INTERVAL_S = 5.0
"""The interval at which the cluster is polled in the background. If a server instance exits, any messages that it
processed after the last poll are missing from the gateway's statistics.
"""


class ClusterWatch:
    """Polls the cluster's state for the dashboard and the metrics. `client` must run on the gateway's own event
    loop.
    """

    def __init__(self, client: RemoteClient, history: History) -> None:
        self.history = history
        self.totals = ClusterTotals()
        self._client = client
        self._observer: Observer | None = None
        self._writer = ThreadPoolExecutor(1, "palm-history")
        self._observing: asyncio.Task[Observation] | None = None

    async def observe(self) -> Observation:
        """Poll the cluster's state, which normally takes less than a second.

        Raises RegistryError only if the gateway has never reached the registry.
        """
        if self._observing is None or self._observing.done():
            self._observing = asyncio.create_task(self._observe())
            # Retrieve the exception, because all requests that awaited the poll may be cancelled before it fails.
            self._observing.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._observing)

    async def _observe(self) -> Observation:
        if self._observer is None:
            self._observer = Observer(await self._client.connect())
        observation = await self._observer.observe()
        self._client.call_graph.add(view.record for view in observation.clients.values())
        self.totals.record(observation, time.monotonic())
        self.history.record(self.totals.activity.by_function, time.time())
        return observation

    async def run(self) -> None:
        """Observe the cluster regularly and save the history, until cancelled."""
        while True:
            try:
                await self.observe()
                await self._save_history()
            except PalmError as error:
                log.info("cannot observe the cluster: %s", error)
            await asyncio.sleep(OBSERVE_INTERVAL_S)

    async def aclose(self) -> None:
        if self._observing is not None:
            self._observing.cancel()
        if self._observer is not None:
            await self._observer.aclose()
        await self._save_history()

    async def _save_history(self) -> None:
        # A single thread writes, because a write whose task was cancelled may still be running.
        text = self.history.as_json(time.time())
        await asyncio.get_running_loop().run_in_executor(self._writer, self.history.save, text)
