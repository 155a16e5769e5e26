"""What can be done with one dead letter of this machine by HTTP: read, replay and purge, as `palm dlq` does."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any

from aiohttp import web

from palm.client.aclient import AsyncClient
from palm.client.dead_letters import DeadLetterStore, Kept
from palm.core.route import parse_route
from palm.errors import DeadLettered
from palm.gateway import request_params as asked

SHOWN = 10_000
"""Bytes of a payload, or of a result."""


class Letters:
    def __init__(self, store: DeadLetterStore, client: AsyncClient) -> None:
        self._store = store
        self._client = client

    async def read(self, request: web.Request) -> web.Response:
        """`GET /dead-letters/ID`, with the beginning of its payload as text."""
        one = await self._named(request)
        return web.json_response(as_dict(one) | {"payload": _text(one.letter.payload)})

    async def purge(self, request: web.Request) -> web.Response:
        """`DELETE /dead-letters/ID`."""
        one = await self._named(request)
        await asyncio.to_thread(self._store.remove, [one.id])
        return web.Response(status=204)

    async def replay(self, request: web.Request) -> web.Response:
        """`POST /dead-letters/ID/replay`: send it along its route again, and remove it once it is delivered."""
        one = await self._named(request)
        job = self._client.job([one.letter.payload], one.letter.route)
        count, first = 0, b""
        try:
            async with aclosing(self._client.submit(job, timeout=asked.timeout(request))) as results:
                async for result in results:
                    first = first if count else result
                    count += 1
        except DeadLettered:
            await asyncio.to_thread(self._store.remove, [one.id])  # the client has kept it anew, with this failure
            raise
        await asyncio.to_thread(self._store.remove, [one.id])
        return web.json_response({"results": count, "first": _text(first)})

    async def _named(self, request: web.Request) -> Kept:
        [one] = await asyncio.to_thread(self._store.get, [int(request.match_info["id"])])
        return one


def as_dict(one: Kept) -> dict[str, Any]:
    return {
        "id": one.id,
        "at": one.at_s,
        "route": " → ".join(map(str, parse_route(one.letter.route))),
        "bytes": one.payload_bytes,
        "evidence": one.letter.evidence,
    }


def _text(payload: bytes) -> str:
    return payload[:SHOWN].decode(errors="backslashreplace")
