"""The gateway's HTTP application: its addresses, and what applies to all of them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection

from aiohttp import web

from palm.client.dead_letters import DeadLetterStore, default_folder
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.gateway import job
from palm.gateway import request_params as asked
from palm.gateway.dead_letters import Letters
from palm.gateway.guard import access_control
from palm.gateway.monitoring import Monitoring
from palm.gateway.openapi import openapi
from palm.gateway.problems import in_problems, refusal
from palm.gateway.remote import RemoteClient
from palm.gateway.stream import Streams
from palm.gateway.tokens import Scope, Tokens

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
    def __init__(self, client: RemoteClient, namespace: str, tokens: Tokens, public_urls: Collection[str]) -> None:
        self._client = client
        store = DeadLetterStore(default_folder(), namespace)
        self._monitoring = Monitoring(client, store, namespace)
        self._streams = Streams(client)
        letters = Letters(store, client)
        routes = [
            (Scope.CALL, web.post("/call/{route}", self._call)),
            (Scope.CALL, web.post("/job/{route}", self._job)),
            (Scope.CALL, web.post("/stream/{route}", self._stream)),
            (Scope.CALL, web.get("/stream", self._streams.serve)),
            (Scope.OPERATE, web.get(r"/dead-letters/{id:\d{1,18}}", letters.read)),
            (Scope.OPERATE, web.delete(r"/dead-letters/{id:\d{1,18}}", letters.purge)),
            (Scope.OPERATE, web.post(r"/dead-letters/{id:\d{1,18}}/replay", letters.replay)),
            (Scope.NONE, web.get("/openapi.json", self._openapi)),
            (Scope.NONE, web.get("/healthz", self._health)),
            (Scope.NONE, web.get("/readyz", self._ready)),
            *self._monitoring.routes(),
        ]
        guard = access_control(tokens, {route.handler: scope for scope, route in routes}, public_urls)
        self.app = web.Application(middlewares=[in_problems, guard], client_max_size=MAX_PAYLOAD_BYTES)
        self.app.on_response_prepare.append(_add_headers)
        self.app.cleanup_ctx.append(self._monitoring.run)
        self.app.add_routes(route for _, route in routes)

    def stop(self) -> None:
        """End the requests that only watch or wait. The server then waits for the others."""
        self._monitoring.stop()
        self._streams.leave()

    async def _call(self, request: web.Request) -> web.StreamResponse:
        result = await self._client.call(
            asked.route(request), await request.read(), timeout=asked.timeout(request), trace=asked.trace(request)
        )
        return web.Response(body=result, content_type="application/octet-stream")

    async def _job(self, request: web.Request) -> web.StreamResponse:
        return await job.serve_job(request, self._client)

    async def _stream(self, request: web.Request) -> web.StreamResponse:
        return await job.serve_stream(request, self._client)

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
