"""What the web page shows. It is made once, and sent to everybody who has the page open."""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any, Sequence

from aiohttp import web

from palm.client.dead_letters import DeadLetterStore, Kept
from palm.errors import PalmError
from palm.gateway import dead_letters as letters
from palm.gateway.watch import ClusterWatch
from palm.runtime.client.activity import Activity, last_errors
from palm.runtime.client.survey import InstanceStatus

PAUSE_S = 1.0
LETTERS_SHOWN = 50
ERRORS_SHOWN = 20


class Live:
    def __init__(self, watch: ClusterWatch, store: DeadLetterStore, namespace: str) -> None:
        self.is_stopping = False
        self._watch = watch
        self._store = store
        self._namespace = namespace
        self._of: list[InstanceStatus] | None = None
        self._event = b""
        self._read_at = -1
        self._kept: list[Kept] = []

    async def stream(self, request: web.Request) -> web.StreamResponse:
        """`GET /events`: server-sent events, until the reader leaves."""
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        while not self.is_stopping:
            await response.write(await self._next())
            await asyncio.sleep(PAUSE_S)
        return response

    async def _next(self) -> bytes:
        try:
            standings = await self._watch.look()
            if standings is not self._of:
                kept = await asyncio.to_thread(self._headings)
                said = snapshot(standings, self._watch.activity) | {
                    "namespace": self._namespace,
                    "jobs": [one.as_dict() for one in self._watch.jobs],
                    "letters": [letters.as_dict(one) for one in kept[: -LETTERS_SHOWN - 1 : -1]],
                    "letter_count": len(kept),
                }
                self._of, self._event = standings, _event(said)
            return self._event
        except PalmError as error:
            return _event({"error": str(error)})

    def _headings(self) -> list[Kept]:
        """The list of dead letters. There may be thousands, so it is read again only after a change."""
        changed_at = self._store.path.stat().st_mtime_ns if self._store.path.exists() else 0
        if changed_at != self._read_at:
            self._kept, self._read_at = self._store.headings(), changed_at
        return self._kept


def snapshot(standings: Sequence[InstanceStatus], activity: Activity) -> dict[str, Any]:
    return {
        "at": time.time(),
        "functions": [pace._asdict() for pace in activity.paces()],
        "errors": [one._asdict() for one in last_errors(standings)[:ERRORS_SHOWN]],
        "instances": [_instance(standing) for standing in standings],
    }


def _instance(standing: InstanceStatus) -> dict[str, Any]:
    """An instance, short enough for an event with a thousand of them."""
    instance, pong = standing.instance, standing.pong
    return {
        "server": instance.server,
        "id": instance.peer,
        "host": instance.host,
        "pid": instance.pid,
        "state": standing.state,
        "role": instance.role,
        "detail": standing.detail,
        "in_flight": None if pong is None else pong.in_flight,
        "rate": None if standing.rate is None else round(standing.rate, 1),
    }


def _event(value: object) -> bytes:
    return b"data: " + json.dumps(value, separators=(",", ":")).encode() + b"\n\n"
