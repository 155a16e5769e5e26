"""The gateway's routes for watching and operating a cluster: the dashboard, its data, and the metrics."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import web

from palm.client.aclient import AsyncClient
from palm.client.dead_letters import DeadLetterStore, default_folder
from palm.gateway.history import History
from palm.gateway.live import Live
from palm.gateway.metrics import CONTENT_TYPE, exposition
from palm.gateway.page import page
from palm.gateway.tokens import Scope
from palm.gateway.watch import ClusterWatch


class Monitoring:
    """The handlers of the monitoring routes, and the view of the cluster that they share."""

    def __init__(self, client: AsyncClient, dead_letters: DeadLetterStore, namespace: str) -> None:
        self._watch = ClusterWatch(client, History(Path(default_folder(), f"hour-{namespace}.json")))
        self._live = Live(self._watch, dead_letters, namespace)

    def routes(self) -> list[tuple[Scope, web.RouteDef]]:
        """Return each route with the scope that it requires."""
        return [
            (Scope.NONE, web.get("/", page)),
            (Scope.READ, web.get("/events", self._live.stream)),
            (Scope.READ, web.get("/hour", self._hour)),
            (Scope.READ, web.get("/instances", self._instances)),
            (Scope.READ, web.get("/metrics", self._metrics)),
        ]

    async def run(self, app: web.Application) -> AsyncIterator[None]:
        """Watch the cluster while the application runs. This is an aiohttp cleanup context."""
        watching = asyncio.create_task(self._watch.stay())
        yield
        watching.cancel()
        await asyncio.wait({watching})
        await self._watch.keep()

    def stop(self) -> None:
        """End the event streams, so that they do not delay a shutdown."""
        self._live.is_stopping = True

    async def _instances(self, request: web.Request) -> web.Response:
        statuses = await self._watch.look()
        body = json.dumps([status.as_dict(time.time()) for status in statuses]).encode()
        return web.Response(body=body, content_type="application/json")

    async def _hour(self, request: web.Request) -> web.Response:
        return web.Response(body=self._watch.hour.as_json(time.time()), content_type="application/json")

    async def _metrics(self, request: web.Request) -> web.Response:
        text = exposition(await self._watch.look(), self._watch.activity.totals.of)
        return web.Response(body=text.encode(), headers={"Content-Type": CONTENT_TYPE})
