"""`GET /stream`: a WebSocket for clients in other languages, with any number of jobs and calls at a time.

protos/gateway.proto says what is said. It is read at all times, as no end sends more than the other has asked for.
"""

from __future__ import annotations

import asyncio

from aiohttp import WSCloseCode, WSMsgType, web

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadFrame, BadRequest, PalmError
from palm.gateway.guard import granted_scopes
from palm.gateway.problems import log
from palm.gateway.remote import RemoteClient, RemoteJob
from palm.gateway.tokens import Scope, require_route
from palm.wire import gateway as wire

MAX_MESSAGE_BYTES = 2 * MAX_PAYLOAD_BYTES
"""Of one message: the largest payload, and others beside it."""

HEARTBEAT_S = 20.0
"""A client that does not answer for half of it is gone, and so is a gateway of which a client hears nothing for two."""


class Streams:
    """All connections."""

    def __init__(self, client: RemoteClient) -> None:
        self._client = client
        self._open: set[Stream] = set()

    async def serve(self, request: web.Request) -> web.StreamResponse:
        socket = web.WebSocketResponse(heartbeat=HEARTBEAT_S, max_msg_size=MAX_MESSAGE_BYTES, compress=False)
        await socket.prepare(request)
        stream = Stream(socket, self._client, granted_scopes(request))
        self._open.add(stream)
        try:
            await stream.run()
        finally:
            self._open.remove(stream)
        return socket

    def leave(self) -> None:
        """End each connection as soon as nothing runs there: its client goes on with another gateway."""
        for stream in self._open:
            stream.leave()


class Stream:
    def __init__(self, socket: web.WebSocketResponse, client: RemoteClient, scopes: Scope) -> None:
        self._scopes = scopes
        self._socket = socket
        self._client = client
        self._jobs: dict[int, RemoteJob] = {}
        self._running: dict[int, asyncio.Task[None]] = {}
        self._said: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._leaves = False

    async def run(self) -> None:
        writing = asyncio.create_task(self._write())
        try:
            async for message in self._socket:
                if message.type != WSMsgType.BINARY:
                    raise BadFrame("messages are binary: see protos/gateway.proto")
                self._hear(wire.heard(message.data))
        except PalmError as error:  # of one that does not keep to the protocol
            log.warning("a client's connection is closed: %s", error)
            await self._socket.close(code=WSCloseCode.POLICY_VIOLATION, message=str(error).encode()[:120])
        finally:
            tasks = [writing, *self._running.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def leave(self) -> None:
        self._leaves = True
        if not self._running:
            self._said.put_nowait(None)

    def _hear(self, up: wire.Up) -> None:
        if up.begin is not None:
            if up.job in self._running:
                raise BadRequest(f"job {up.job} has begun before")
            running = self._running[up.job] = asyncio.create_task(self._serve(up.job, up.begin, up.payloads))
            running.add_done_callback(lambda task: self._ended(up.job))
            return
        job = self._jobs.get(up.job)
        if up.cancel and up.job in self._running:
            self._running[up.job].cancel()
        elif job is not None:  # else it is over, which its client does not know yet
            if up.payloads or up.withheld:
                job.offer(up.payloads, up.withheld, up.size)
            if up.end:
                job.end()
            if up.taken:
                job.take(up.taken)

    async def _serve(self, number: int, begin: wire.Begin, payloads: list[bytes]) -> None:
        try:
            require_route(self._scopes, begin.route)
            if begin.call:
                if len(payloads) != 1:
                    raise BadRequest(f"call {number} has {len(payloads)} payloads; one is needed")
                last = wire.answer(number, await self._client.answer(begin, payloads[0]))
            else:
                await self._job(number, begin)
                last = wire.over(number, None)
        except PalmError as error:
            last = wire.over(number, error)
        except Exception:  # a fault of ours: its words are for the log
            log.exception("a client's job or call failed")
            last = wire.over(number, PalmError("the gateway failed; its log says why"))
        self._said.put_nowait(last)

    def _ended(self, number: int) -> None:
        del self._running[number]
        if self._leaves and not self._running:
            self._said.put_nowait(None)

    async def _job(self, number: int, begin: wire.Begin) -> None:
        job = self._jobs[number] = self._client.open(number, begin, self._said.put_nowait)
        try:
            await job.run()
        finally:
            del self._jobs[number]
            job.stop()

    async def _write(self) -> None:
        while (message := await self._said.get()) is not None:
            await self._socket.send_bytes(message)
        await self._socket.close(code=WSCloseCode.GOING_AWAY, message=b"the gateway ends")
