"""Answers gRPC's health checks, with which Kubernetes, Envoy and gRPC's own clients decide where to send calls.

Probes have no token. So an answer holds only a status, a request never reaches the cluster, and everything that a
caller can make the gateway keep is limited here, apart from the memory and the slots of real calls.

The gateway receives only `RECEIVE_SLOTS` requests at a time, for half a second each, and takes the newest first, so
that stalled requests do not delay a probe. A service's status comes from the gateway's copy of the registry, and from a
report that it requests from each instance every second. An instance counts until it reports that no function can run,
so one that starts unhealthy counts for a moment.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any

from palm.errors import PalmError
from palm.gateway.instance_health import HealthReports
from palm.gateway.remote import RemoteClient
from palm.net.etcd.grpc_library import grpc
from palm.wire import gateway, grpc_health
from palm.wire.grpc_health import ServingStatus

Context = grpc.aio.ServicerContext[Any, Any]

MAX_WATCHES = 1_024
"""A proxy or a client keeps one watch for each connection. Further watches are refused, but `Check` still works."""

POLL_INTERVAL_S = 0.1
"""How often the statuses are computed again."""

FIRST_STATUS_S = 0.8
"""How long a probe waits for the first answers of the registry and the instances. Kubernetes waits one second."""

FIRST_REPORTS_NS = 2_000_000_000
"""After this time, probes stop waiting for an instance that has not reported its health."""

RECEIVE_SLOTS = 4
"""gRPC receives a whole message before it reveals the size, so each slot may cost the largest payload."""

RECEIVE_STEPS, RECEIVE_STEP_S = 5, 0.1
"""How long a request may keep its slot. It passes in steps, so that a pause of the gateway counts as only one."""

_GATEWAY_NAMES = ("", gateway.SERVICE)


class Health:
    """The service `grpc.health.v1.Health`. `servers` has the server of each named service."""

    def __init__(self, client: RemoteClient, servers: Mapping[str, str]) -> None:
        self._client = client
        self._servers = servers
        self._statuses = dict.fromkeys([*_GATEWAY_NAMES, *servers], ServingStatus.NOT_SERVING)
        self._changed = asyncio.Event()
        """Set and replaced whenever a status changes."""
        self._is_listed = asyncio.Event()
        self._has_reports = asyncio.Event()
        self._is_stopping = False
        self._watches = 0
        self._receive_slots = _NewestFirstSlots(RECEIVE_SLOTS)
        self._following: asyncio.Task[None] | None = None

    def handler(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        methods = {  # streaming handlers look the same on the wire, and let this class decide when to receive
            "Check": grpc.stream_unary_rpc_method_handler(self._check),
            "Watch": grpc.stream_stream_rpc_method_handler(self._watch),
        }
        return grpc.method_handlers_generic_handler(grpc_health.SERVICE, methods)

    def start(self) -> None:
        self._following = asyncio.create_task(self._follow_cluster())

    def stop(self) -> None:
        """Report NOT_SERVING, and end the watches, which would otherwise keep the gateway for its whole drain."""
        if self._following is not None:
            self._following.cancel()
        self._is_stopping = True
        self._publish(dict.fromkeys(self._statuses, ServingStatus.NOT_SERVING))

    async def _follow_cluster(self) -> None:
        while not await self._is_connected():
            await asyncio.sleep(FIRST_STATUS_S)
        engine = await self._client.connect()
        directory, servers = engine.directory, set(self._servers.values())
        for server in servers:
            if not directory.follows(server):
                directory.follow(server)
        with engine.inbox.open_query() as (number, reports):
            health = HealthReports(engine, servers, number, reports)
            reports_due_at = engine.host.now() + FIRST_REPORTS_NS
            while True:
                health.refresh()
                if (statuses := self._current_statuses(health)) != self._statuses:
                    self._publish(statuses)
                if all(map(directory.is_listed, servers)):
                    self._is_listed.set()
                    if engine.host.now() >= reports_due_at or health.have_all_reported():
                        self._has_reports.set()
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _is_connected(self) -> bool:
        try:
            await self._client.connect()
        except PalmError:
            return False
        return True

    def _current_statuses(self, health: HealthReports) -> dict[str, ServingStatus]:
        """As for `/readyz`, the gateway itself serves once the registry has answered, even if that fails later."""
        statuses = dict.fromkeys(_GATEWAY_NAMES, ServingStatus.SERVING)
        for service, server in self._servers.items():
            instances = self._client.known_instances(server)
            # A draining instance takes no new calls.
            has_instance = any(health.is_healthy(instance) and not instance.draining for instance in instances)
            statuses[service] = ServingStatus.SERVING if has_instance else ServingStatus.NOT_SERVING
        return statuses

    def _publish(self, statuses: dict[str, ServingStatus]) -> None:
        self._statuses = statuses
        self._changed.set()
        self._changed = asyncio.Event()

    async def _check(self, requests: object, context: Context) -> bytes:
        service = await self._requested_service(context)
        if service is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, "unknown service")
        return grpc_health.encode_response(self._statuses[service])

    async def _watch(self, requests: object, context: Context) -> None:
        service = await self._requested_service(context)
        if self._watches >= MAX_WATCHES:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many health watches are open: use Check")
        self._watches += 1
        try:
            await self._send_changes(service, context)
        finally:
            self._watches -= 1
        await context.abort(grpc.StatusCode.UNAVAILABLE, "the gateway is shutting down")

    async def _send_changes(self, service: str | None, context: Context) -> None:
        sent = None
        while True:
            status = ServingStatus.SERVICE_UNKNOWN if service is None else self._statuses[service]
            if status != sent:
                sent = status
                await context.write(grpc_health.encode_response(status))
            elif self._is_stopping:
                return
            else:
                await self._changed.wait()

    async def _requested_service(self, context: Context) -> str | None:
        """Receive the request, and return its service once that has a status, or None if it is unknown."""
        service = await self._receive_known_service(context)
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_STATUS_S):
                if service in self._servers:
                    await self._has_reports.wait()
                elif service is not None and self._statuses[service] != ServingStatus.SERVING:
                    await self._is_listed.wait()
        return service

    async def _receive_known_service(self, context: Context) -> str | None:
        async with self._receive_slots.hold():
            data = await _receive_promptly(context)
        if data is None:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the request did not arrive in time")
        service = grpc_health.decode_request(data)
        del data  # it may be large, and the traceback of `abort` would keep it
        if service is None:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the request is not a HealthCheckRequest")
        return service if service in self._statuses else None


async def _receive_promptly(context: Context) -> bytes | None:
    receiving = asyncio.ensure_future(context.read())
    try:
        for _ in range(RECEIVE_STEPS):
            await asyncio.wait([receiving], timeout=RECEIVE_STEP_S)
            if receiving.done():
                data = receiving.result()
                return data if isinstance(data, bytes) else None
        return None
    finally:
        receiving.cancel()


class _NewestFirstSlots:
    """A semaphore that serves its newest waiter first, so that a probe does not queue behind stalled requests."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiters: deque[asyncio.Event] = deque()

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[None]:
        turn = asyncio.Event()
        self._waiters.append(turn)
        self._grant()
        try:
            await turn.wait()
            yield
        finally:
            if turn.is_set():
                self._free += 1
                self._grant()
            else:
                self._waiters.remove(turn)

    def _grant(self) -> None:
        if self._free and self._waiters:
            self._free -= 1
            self._waiters.pop().set()
