"""`POST /job/srv.f`: messages stream in, their results stream out, and nobody holds more than a window of them.
`POST /stream/srv.f`: the results of one message, while its function yields them.

If the client reads slowly, first the buffers here fill, then the job's window, and then no more of the body is read.
"""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import CancelledError
from typing import Any, Callable, Iterator, Self

from aiohttp import web

from palm.client.aclient import AsyncClient
from palm.client.aresults import AsyncResults
from palm.client.jobs import runner_of
from palm.client.json_results import as_json
from palm.client.payloads import Values
from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.lines import lines
from palm.errors import MessageFailed, PalmError
from palm.gateway import request_params as asked
from palm.gateway.elements import elements
from palm.gateway.problems import details, log

GATHERED_BYTES = 1 << 16
"""Limit for results that wait for the connection. Further results wait in the job."""


async def serve_job(request: web.Request, client: AsyncClient) -> web.StreamResponse:
    bare = _wants_bare(request)
    body = _Body(request)
    job: Any = client.job(
        body.messages(),
        asked.route(request),
        ordered=asked.flag(request, "ordered"),
        errors="raise" if bare else "yield",
        trace=asked.trace(request),
    )
    if not bare:
        runner_of(job).values = Numbered(bytes)
    try:
        return await _answer(request, client.submit(job, timeout=asked.timeout(request)), _line, bare)
    finally:
        body.stop()


async def serve_stream(request: web.Request, client: AsyncClient) -> web.StreamResponse:
    bare = _wants_bare(request)
    results = client.stream(
        asked.route(request), await request.read(), timeout=asked.timeout(request), trace=asked.trace(request)
    )
    return await _answer(request, results, bytes if bare else lambda result: _json(as_json(result)), bare)


def _wants_bare(request: web.Request) -> bool:
    return "text/plain" in request.headers.get("Accept", "")


async def _answer(
    request: web.Request, results: AsyncResults[Any], line: Callable[[Any], bytes], bare: bool
) -> web.StreamResponse:
    """The response begins with the first result, so that an earlier error can have its own HTTP status. With `bare`
    there is no room for a later one."""
    broken: PalmError | None = None
    response = web.StreamResponse()
    response.content_type = "text/plain" if bare else "application/x-ndjson"
    try:
        first = await anext(results, None)
        await response.prepare(request)
        async with _Outbox(response) as outbox:
            try:
                if first is not None:
                    await outbox.put(line(first))
                async for result in results:
                    await outbox.put(line(result))
            except PalmError as error:
                if not bare:
                    await outbox.put(_json({"error": details(error)}))
                else:
                    broken = error
        if broken is not None and request.transport is not None:
            log.warning("%s: the answer breaks off: %s", request.path, broken)
            request.transport.close()  # before its end is written: nobody takes it for whole
        return response
    finally:
        await results.aclose()


class Numbered(Values):
    """Results with the place of their message in the body, from 0."""

    def outcome(self, sequence: int, result: bytes, where: object) -> tuple[Any, bool]:
        return (sequence, result), True


def _line(result: Any) -> bytes:
    if isinstance(result, bytes):
        return result + b"\n"
    if isinstance(result, PalmError):
        number = {"message": result.sequence} if isinstance(result, MessageFailed) else {}
        return _json({**number, "error": details(result)})
    return _json({"message": result[0], **as_json(result[1])})


def _json(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"


class _Body:
    """The request's body as the source of a job. It is read on the job's own thread, as the code that splits it is the
    one of `palm job`."""

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self._loop = asyncio.get_running_loop()
        self._reading: Any = None
        self._is_over = False

    def messages(self) -> Iterator[bytes]:
        split = elements if self._request.content_type == "application/json" else lines
        return split(self._chunks(), MAX_PAYLOAD_BYTES)

    def stop(self) -> None:
        self._is_over = True
        if self._reading is not None:
            self._reading.cancel()

    def _chunks(self) -> Iterator[bytes]:
        while not self._is_over:
            self._reading = asyncio.run_coroutine_threadsafe(self._read(), self._loop)
            try:
                chunk = self._reading.result()
            except CancelledError:
                return
            if not chunk:
                return
            yield chunk

    async def _read(self) -> bytes:
        return b"" if self._is_over else await self._request.content.readany()


class _Outbox:
    """Gathers results while the connection is busy, and writes them together. At the end of its block, everything is
    written."""

    def __init__(self, response: web.StreamResponse) -> None:
        self._response = response
        self._gathered = bytearray()
        self._some = asyncio.Event()
        self._room = asyncio.Event()
        self._has_ended = False
        self._writing: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._writing = asyncio.create_task(self._write())
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, tb: object) -> None:
        assert self._writing is not None, "it was entered"
        self._has_ended = True
        self._some.set()
        if error is not None:
            self._writing.cancel()
        await asyncio.gather(self._writing, return_exceptions=error is not None)

    async def put(self, line: bytes) -> None:
        """Add a result. Waits while there is no room. Raises ConnectionError if the client has gone."""
        self._gathered += line
        self._some.set()
        if len(self._gathered) >= GATHERED_BYTES:
            self._room.clear()
            await self._room.wait()
        if self._writing is not None and self._writing.done():
            raise ConnectionResetError("the reader is gone")

    async def _write(self) -> None:
        try:
            while self._gathered or not self._has_ended:
                await self._some.wait()
                self._some.clear()
                data, self._gathered = self._gathered, bytearray()
                self._room.set()
                if data:
                    await self._response.write(data)
        finally:
            self._room.set()
