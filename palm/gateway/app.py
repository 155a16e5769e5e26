"""The gateway's HTTP application: its addresses, and what applies to all of them."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path

from aiohttp import web

from palm.client.dead_letters import DeadLetterStore, default_folder
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.gateway import job
from palm.gateway import request_params as asked
from palm.gateway.dead_letters import Letters
from palm.gateway.guard import guarded
from palm.gateway.history import History
from palm.gateway.live import Live
from palm.gateway.metrics import CONTENT_TYPE, exposition
from palm.gateway.openapi import openapi
from palm.gateway.page import page
from palm.gateway.problems import in_problems, refusal
from palm.gateway.remote import RemoteClient
from palm.gateway.stream import Streams
from palm.gateway.watch import ClusterWatch

HEADERS = {
    # What functions answer is bytes, and no browser is to find a page in them.
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}

READY_S = 0.8
"""Kubernetes waits one second for a probe."""


class Gateway:
    def __init__(self, client: RemoteClient, namespace: str, *, token: str = "") -> None:
        self._client = client
        self._watch = ClusterWatch(client, History(Path(default_folder(), f"hour-{namespace}.json")))
        self._streams = Streams(client)
        store = DeadLetterStore(default_folder(), namespace)
        self._live = Live(self._watch, store, namespace)
        letters = Letters(store, client)
        self.app = web.Application(middlewares=[in_problems, guarded(token)], client_max_size=MAX_PAYLOAD_BYTES)
        self.app.on_response_prepare.append(_add_headers)
        self.app.cleanup_ctx.append(self._watching)
        self.app.add_routes(
            [
                web.get("/", page),
                web.get("/events", self._live.stream),
                web.get("/hour", self._hour),
                web.get(r"/dead-letters/{id:\d{1,18}}", letters.read),
                web.delete(r"/dead-letters/{id:\d{1,18}}", letters.purge),
                web.post(r"/dead-letters/{id:\d{1,18}}/replay", letters.replay),
                web.post("/call/{route}", self._call),
                web.post("/job/{route}", self._job),
                web.post("/stream/{route}", self._stream),
                web.get("/stream", self._streams.serve),
                web.get("/instances", self._instances),
                web.get("/metrics", self._metrics),
                web.get("/openapi.json", self._openapi),
                web.get("/healthz", self._health),
                web.get("/readyz", self._ready),
            ]
        )

    def stop(self) -> None:
        """End the requests that only watch or wait. The server then waits for the others."""
        self._live.is_stopping = True
        self._streams.leave()

    async def _watching(self, app: web.Application) -> AsyncIterator[None]:
        staying = asyncio.create_task(self._watch.stay())
        yield
        staying.cancel()
        await asyncio.wait({staying})
        await self._watch.keep()

    async def _call(self, request: web.Request) -> web.StreamResponse:
        result = await self._client.call(
            asked.route(request), await request.read(), timeout=asked.timeout(request), trace=asked.trace(request)
        )
        return web.Response(body=result, content_type="application/octet-stream")

    async def _job(self, request: web.Request) -> web.StreamResponse:
        return await job.serve_job(request, self._client)

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        return await job.serve_stream(request, self._client)

    async def _instances(self, request: web.Request) -> web.Response:
        standings = await self._watch.look()
        return _json([standing.as_dict(time.time()) for standing in standings])

    async def _hour(self, request: web.Request) -> web.Response:
        return web.Response(body=self._watch.hour.as_json(time.time()), content_type="application/json")

    async def _metrics(self, request: web.Request) -> web.Response:
        text = exposition(await self._watch.look(), self._watch.activity.totals.of)
        return web.Response(body=text.encode(), headers={"Content-Type": CONTENT_TYPE})

    async def _openapi(self, request: web.Request) -> web.Response:
        instances = await self._client.instances()
        return _json(openapi({f"{one.server}.{function}" for one in instances for function in one.functions}))

    async def _health(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _ready(self, request: web.Request) -> web.Response:
        """Whether the gateway has found its cluster. Calls work without the registry, so it is asked only until it has
        answered once."""
        try:
            async with asyncio.timeout(READY_S):
                await self._client.connect()
        except TimeoutError:
            return refusal(503, "the registry has not answered yet")
        return web.Response(text="ready\n")


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    for name, value in HEADERS.items():
        response.headers.setdefault(name, value)


def _json(value: object) -> web.Response:
    return web.Response(body=json.dumps(value).encode(), content_type="application/json")
