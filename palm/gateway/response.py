"""Streams HTTP responses so that a client can always detect a truncated response, even behind a proxy."""

from __future__ import annotations

import asyncio
import socket
import struct
from typing import Self

from aiohttp import HttpVersion11, hdrs, web
from multidict import CIMultiDict

from palm.gateway.media_types import MediaType
from palm.gateway.memory import Reservation

HEADERS = {
    # Results are arbitrary bytes, so a browser must never interpret them as a page.
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    # Without this header, nginx holds back streamed results and events until its buffer is full.
    "X-Accel-Buffering": "no",
}
"""The headers of every response."""

_RESULT_HEADERS = {media_type: CIMultiDict({hdrs.CONTENT_TYPE: media_type, **HEADERS}) for media_type in MediaType}

BATCH_BYTES = 1 << 16
"""The maximum number of bytes buffered for the connection. Further results stay in the job's buffer."""

SLICE_BYTES = 1 << 18
"""The size of the slices in which a large result is written. The asyncio transport copies any data that it cannot send
immediately, so writing in slices keeps that copy small.
"""

STALL_S = 60.0
"""How long the gateway waits for a client that has stopped reading a call's result. After this time, the gateway
disconnects the client. The time is limited because the unsent result occupies memory.
"""

_FLUSH_POLL_S = 0.01


async def send_result(
    request: web.Request, result: bytes, reservation: Reservation, media_type: MediaType = MediaType.BYTES
) -> web.StreamResponse:
    """Respond with the result of a call.

    A large result is completely written before this function returns. While the result is being written, its size is
    charged to the request's memory reservation (`reservation`).
    """
    # aiohttp leaves out the body for HEAD, but not from a streamed response.
    if len(result) <= SLICE_BYTES or request.method == hdrs.METH_HEAD:
        return web.Response(body=result, headers=_RESULT_HEADERS[media_type])
    reservation.hold_result(len(result))
    response = web.StreamResponse(headers=_RESULT_HEADERS[media_type])
    response.content_length = len(result)
    await response.prepare(request)
    try:
        await _write_in_slices(response, result, STALL_S)
    except TimeoutError:
        if request.transport is not None:
            request.transport.abort()
    return response


class ResponseStream:
    """A streamed HTTP response of unknown length, which batches writes while the connection is busy.

    Leaving the `async with` block completes the response, unless the block raises or has called `abort`.

    HTTP/1.0, which nginx uses by default, has no chunked encoding, so a closed connection looks like the end of a
    complete response. To make truncation detectable, the gateway sets a socket option while it sends an HTTP/1.0
    response. Until the response is complete, this option makes closing the socket send a TCP reset. With that setting,
    the client sees an error even if the gateway process is killed.
    """

    def __init__(self, request: web.Request, content_type: str) -> None:
        self.response = web.StreamResponse(headers={"Content-Type": content_type})
        self._request = request
        self._is_chunked = request.version >= HttpVersion11
        self._batch: list[bytes] = []
        self._batch_bytes = 0
        self._has_data = asyncio.Event()
        self._is_writable = asyncio.Event()
        self._has_ended = self._is_broken = False

    async def __aenter__(self) -> Self:
        if not self._is_chunked:
            self._set_reset_on_close(True)
        await self.response.prepare(self._request)
        self._writer = asyncio.create_task(self._write_batches())
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._has_ended = True
        self._has_data.set()
        is_complete = False
        try:
            if error is not None:
                self._writer.cancel()
            await asyncio.gather(self._writer, return_exceptions=error is not None)
            if error is None and not self._is_broken:
                await self._complete()
                is_complete = True
        finally:
            if not is_complete:
                self._disconnect()

    async def write(self, data: bytes) -> None:
        """Queue data, and wait if the client reads too slowly. Raises ConnectionError if the client has
        disconnected.
        """
        self._batch.append(data)
        self._batch_bytes += len(data)
        self._has_data.set()
        if self._batch_bytes >= BATCH_BYTES and not self._writer.done():
            self._is_writable.clear()
            await self._is_writable.wait()
        if self._writer.done():
            raise ConnectionResetError("the client has disconnected")

    def abort(self) -> None:
        """Abort the response in a way that HTTP clients report as an error."""
        self._is_broken = True

    async def _write_batches(self) -> None:
        try:
            while self._batch or not self._has_ended:
                await self._has_data.wait()
                self._has_data.clear()
                data = b"".join(self._batch)
                self._batch, self._batch_bytes = [], 0
                self._is_writable.set()
                await _write_in_slices(self.response, data, None)
                del data  # an idle stream must not keep its last result
        finally:
            self._is_writable.set()

    async def _complete(self) -> None:
        await self.response.write_eof()
        if not self._is_chunked:
            while (transport := self._request.transport) is not None and transport.get_write_buffer_size():
                await asyncio.sleep(_FLUSH_POLL_S)
            self._set_reset_on_close(False)

    def _disconnect(self) -> None:
        transport = self._request.transport
        if transport is not None and self._is_chunked:
            transport.close()  # sends the results so far, but not the last chunk
        elif transport is not None:
            transport.abort()  # `close` would end a TLS session in the regular way

    def _set_reset_on_close(self, is_on: bool) -> None:
        connection = self._request.get_extra_info("socket")
        if connection is not None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_on, 0))


async def _write_in_slices(response: web.StreamResponse, data: bytes, stall_s: float | None) -> None:
    for start in range(0, len(data), SLICE_BYTES):
        async with asyncio.timeout(stall_s):
            await response.write(data[start : start + SLICE_BYTES])
