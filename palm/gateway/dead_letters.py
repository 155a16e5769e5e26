"""The HTTP routes that read, replay and delete dead letters in the gateway's journal or directory, like `palm dlq`."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from http import HTTPStatus
from typing import Any

from aiohttp import web

from palm.client.aclient import AsyncClient
from palm.client.dead_letter_replay import plan_replays
from palm.core.route import RouteText, parse_route
from palm.errors import DeadLettered
from palm.gateway import request_params
from palm.gateway.problems import RequestRejected
from palm.messaging.dead_letters.file_store import DeadLetterStore, StoredDeadLetter

PREVIEW_BYTES = 10_000
"""The maximum number of bytes of a payload or result that a response shows."""


class DeadLetterRoutes:
    """The HTTP handlers that read, delete and replay one dead letter, under `/dead-letters/ID`."""

    def __init__(self, store: DeadLetterStore, client: AsyncClient, timeout_s: float | None) -> None:
        self._store = store
        self._client = client
        self._timeout_s = timeout_s

    async def read(self, request: web.Request) -> web.Response:
        """`GET /dead-letters/ID`: return the dead letter, with the start of its payload as text."""
        stored = await self._load(request)
        return web.json_response(as_dict(stored) | {"payload": _preview(stored.letter.payload)})

    async def purge(self, request: web.Request) -> web.Response:
        """`DELETE /dead-letters/ID`: delete the dead letter."""
        stored = await self._load(request)
        await asyncio.to_thread(self._store.remove, [stored.id])
        return web.Response(status=204)

    @request_params.query_parameters("resume")
    async def replay(self, request: web.Request) -> web.Response:
        """`POST /dead-letters/ID/replay`: resume the message, and delete the dead letter if it succeeds."""
        resume, stored = request_params.switch(request, "resume"), await self._load(request)
        replays, refusals = await asyncio.to_thread(plan_replays, self._store, [stored], resume=resume)
        if refusals:
            raise RequestRejected(HTTPStatus.CONFLICT, str(refusals[stored.id]))
        [(_, route, payload)] = replays
        job = self._client.job([payload], route, headers=stored.headers)
        timeout_s = request_params.timeout(request, self._timeout_s)
        count, first = 0, b""
        try:
            async with aclosing(self._client.submit(job, timeout=timeout_s)) as results:
                async for result in results:
                    first = first if count else result
                    count += 1
        except DeadLettered:
            await asyncio.to_thread(self._store.remove, [stored.id])  # the client has saved a new dead letter
            raise
        await asyncio.to_thread(self._store.remove, [stored.id])
        return web.json_response({"results": count, "first": _preview(first), "route": _route_text(route)})

    async def _load(self, request: web.Request) -> StoredDeadLetter:
        [stored] = await asyncio.to_thread(self._store.get, [int(request.match_info["id"])])
        return stored


def as_dict(stored: StoredDeadLetter) -> dict[str, Any]:
    """Return a dead letter as JSON, without its payload."""
    return {
        "id": stored.id,
        "at": stored.at_s,
        "route": _route_text(stored.letter.route),
        "bytes": stored.payload_bytes,
        "evidence": stored.letter.evidence,
    }


def _route_text(route: RouteText) -> str:
    return " → ".join(map(str, parse_route(route)))


def _preview(payload: bytes) -> str:
    return payload[:PREVIEW_BYTES].decode(errors="backslashreplace")
