"""The gateway's aiohttp application: its routes, the token scope that each requires, and its middleware."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection

from aiohttp import web

from palm.gateway.body import defer_continue
from palm.gateway.calls import CallRoutes
from palm.gateway.dead_letters import DeadLetterRoutes
from palm.gateway.drain import Drain
from palm.gateway.function_schemas import function_schemas
from palm.gateway.guard import access_control
from palm.gateway.journal_watch import JournalWatch
from palm.gateway.memory import MemoryBudget
from palm.gateway.monitoring import Monitoring
from palm.gateway.openapi import openapi
from palm.gateway.problems import error_response, report_problems
from palm.gateway.remote import RemoteClient
from palm.gateway.stream import WebSocketRoute
from palm.gateway.tasks import TaskRoutes
from palm.gateway.tokens import Scope, Tokens
from palm.runtime.user_code.middleware import TRACING

HEADERS = {
    # Results are arbitrary bytes, so a browser must never interpret them as a page.
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    # Without this header, nginx holds back streamed results and events until its buffer is full.
    "X-Accel-Buffering": "no",
}

READY_TIMEOUT_S = 0.8
"""The time limit for the readiness check. Kubernetes waits only one second for a probe."""

SHUTDOWN_ERRORS_S = 0.5
"""The time allowed at shutdown for sending an error to the requests that did not finish within the grace period."""


class Gateway:
    """The HTTP side of `palm gateway`. `app` is the aiohttp application."""

    def __init__(
        self, client: RemoteClient, namespace: str, tokens: Tokens, memory: MemoryBudget, public_urls: Collection[str]
    ) -> None:
        self._client = client
        self._drain = Drain()
        store = client.dead_letters
        self._monitoring = Monitoring(client, store, JournalWatch(client.task_table), namespace)
        self._websockets = WebSocketRoute(client, memory)
        calls = CallRoutes(client, memory, self._drain)
        letters = DeadLetterRoutes(store, client)
        routes = [
            (Scope.CALL, web.post("/call/{route}", calls.call, expect_handler=defer_continue)),
            (Scope.CALL, web.post("/job/{route}", calls.job, expect_handler=defer_continue)),
            (Scope.CALL, web.post("/stream/{route}", calls.stream, expect_handler=defer_continue)),
            (Scope.CALL, web.get("/stream", self._websockets.serve)),
            (Scope.OPERATE, web.get(r"/dead-letters/{id:\d{1,18}}", letters.read)),
            (Scope.OPERATE, web.delete(r"/dead-letters/{id:\d{1,18}}", letters.purge)),
            (Scope.OPERATE, web.post(r"/dead-letters/{id:\d{1,18}}/replay", letters.replay)),
            (Scope.NONE, web.get("/openapi.json", self._openapi)),
            (Scope.NONE, web.get("/healthz", self._health)),
            (Scope.NONE, web.get("/readyz", self._ready)),
            *TaskRoutes(client, memory, self._drain).routes(),
            *self._monitoring.routes(),
        ]
        guard = access_control(tokens, {route.handler: scope for scope, route in routes}, public_urls)
        self.app = web.Application(middlewares=[self._drain.count_requests, report_problems, guard])
        if TRACING:
            from palm.gateway.tracing import trace_requests

            self.app.middlewares.insert(0, trace_requests)
        self.app.on_response_prepare.append(_add_headers)
        self.app.cleanup_ctx.append(self._monitoring.run)
        self.app.add_routes(route for _, route in routes)

    async def drain(self, server: web.Server, grace_s: float) -> None:
        """Let requests finish for up to `grace_s`, then end the remaining ones with an error."""
        self._drain.has_started = True
        self._monitoring.stop()
        self._websockets.close_when_idle()
        await self._drain.wait_until_idle(server, grace_s)
        self._drain.expire()
        self._websockets.close_now()
        await self._drain.wait_until_idle(server, SHUTDOWN_ERRORS_S)

    async def _openapi(self, request: web.Request) -> web.Response:
        instances = await self._client.instances()
        functions = {f"{instance.server}.{function}" for instance in instances for function in instance.functions}
        document = openapi(functions, await function_schemas(self._client, instances))
        return web.Response(body=json.dumps(document).encode(), content_type="application/json")

    async def _health(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _ready(self, request: web.Request) -> web.Response:
        """Answer the readiness probe with 200 if the gateway has reached the registry at least once.

        A later registry outage is ignored, because calls still work during one.
        """
        if self._drain.has_started:
            return error_response(503, "the gateway is shutting down")
        try:
            async with asyncio.timeout(READY_TIMEOUT_S):
                await self._client.connect()
        except TimeoutError:
            return error_response(503, "the registry has not answered yet")
        return web.Response(text="ready\n")


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    for name, value in HEADERS.items():
        response.headers.setdefault(name, value)
