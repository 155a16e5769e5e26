"""The gateway's aiohttp application: its routes, the token scope that each requires, and its middleware."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Collection
from copy import copy
from typing import Any

from aiohttp import hdrs, web
from aiohttp.typedefs import Handler

from palm.errors import PalmError
from palm.gateway.body import defer_continue
from palm.gateway.calls import CallRoutes, CallSettings
from palm.gateway.concealment import error_for
from palm.gateway.dead_letters import DeadLetterRoutes
from palm.gateway.drain import SHUTDOWN_ERRORS_S, Drain
from palm.gateway.function_schemas import function_schemas
from palm.gateway.guard import PUBLIC_PATHS, Guard, granted_scopes
from palm.gateway.journal_watch import JournalWatch
from palm.gateway.memory import MemoryBudget
from palm.gateway.monitoring import Monitoring
from palm.gateway.openapi import openapi
from palm.gateway.problems import error_response, problem_response
from palm.gateway.remote import RemoteClient
from palm.gateway.request_params import check_query, check_text, path_prefix
from palm.gateway.response import HEADERS
from palm.gateway.stream import WebSocketRoute
from palm.gateway.tasks import TaskRoutes
from palm.gateway.tokens import Scope, Tokens
from palm.runtime.user_code.middleware import TRACING

_PLAIN_CALL = re.compile(r"/call/[\w,-][\w.,-]*", re.ASCII)
"""Matches the URL path of a `/call` request if it has no query, and needs no percent-decoding or normalizing."""

READY_TIMEOUT_S = 0.8
"""The time limit for the readiness check. Kubernetes waits only one second for a probe."""


class Gateway:
    """The HTTP side of `palm gateway`. `app` is the aiohttp application."""

    def __init__(
        self,
        client: RemoteClient,
        namespace: str,
        tokens: Tokens,
        memory: MemoryBudget,
        public_urls: Collection[str],
        call_settings: CallSettings,
    ) -> None:
        self._client = client
        self._drain = Drain()
        store = client.dead_letters
        self._monitoring = Monitoring(client, store, JournalWatch(copy(client.task_table)), namespace, tokens)
        self._websockets = WebSocketRoute(client, memory)
        self._guard = Guard(tokens, public_urls)
        calls = self._calls = CallRoutes(client, memory, self._drain, call_settings)
        letters = DeadLetterRoutes(store, client, call_settings.timeout_s)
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
        self._scopes = {route.handler: scope for scope, route in routes}
        self.app = web.Application(middlewares=[self._middleware])
        if TRACING:
            from palm.gateway.tracing import trace_requests

            self.app.middlewares.insert(0, trace_requests)
        self.app.on_response_prepare.append(_add_headers)
        self.app.cleanup_ctx.append(self._monitoring.run)
        self.app.add_routes(route for _, route in routes)

    def bypass_router(self, server: web.Server) -> None:
        """Make `server` pass ordinary `/call` requests straight to their handler, bypassing aiohttp's router. The
        router would account for a tenth of the cost of such a request.

        Such calls get the same checks and error handling as other requests. However, aiohttp does not send its
        `on_response_prepare` signal for requests that bypass the router. Every response to such a request, including
        an error response, must therefore be created with the standard headers (`HEADERS`).
        """
        route_request: Any = server.request_handler  # it is declared for BaseRequest, but gets a Request
        call, is_plain_call = self._calls.call, _PLAIN_CALL.fullmatch

        def dispatch(request: Any) -> Awaitable[web.StreamResponse]:
            if request.method == "POST" and is_plain_call(request.raw_path) and hdrs.EXPECT not in request.headers:
                return self._handle(request, call, Scope.CALL)
            return route_request(request)  # type: ignore[no-any-return]  # see above

        if not TRACING:  # spans are named after the route that the router matched
            server.request_handler = dispatch

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        required = self._scopes.get(request.match_info.handler)  # None if no route matches
        # The dashboard's page and the probes have no options to misspell, and links and monitors add parameters.
        checks_query = required is not None and request.path not in PUBLIC_PATHS
        return await self._handle(request, handler, required or Scope.NONE, checks_query)

    async def _handle(
        self, request: web.Request, handler: Handler, required: Scope, checks_query: bool = False
    ) -> web.StreamResponse:
        """Check the request's access rights and query, run its handler, and turn an exception into an error
        response.
        """
        drain = self._drain
        drain.requests += 1
        try:
            response: web.StreamResponse | None = self._guard.check(request, required)
            if response is None:
                if checks_query:
                    check_query(request, request.match_info.handler)
                    check_text(request)
                response = await handler(request)
        except ConnectionError:
            raise  # the client has disconnected
        except PalmError as error:
            response = problem_response(request, error_for(granted_scopes(request), error))
        except Exception as error:  # every error becomes a response
            response = problem_response(request, error)
        finally:
            drain.requests -= 1
        if drain.has_started:
            response.force_close()  # the client's next request must go to another gateway
        return response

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
        document["servers"] = [{"url": path_prefix(request) or "."}]  # relative to the document's own URL
        return web.Response(body=json.dumps(document).encode(), content_type="application/json")

    async def _health(self, request: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _ready(self, request: web.Request) -> web.Response:
        """Answer the readiness probe with 200 if the gateway has reached the registry at least once.

        A later registry outage is ignored, because calls still work while the registry is unavailable.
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
