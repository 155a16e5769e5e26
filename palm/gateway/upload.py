"""Reads the body of `POST /job/ROUTE` and splits it into the messages of a job.

The gateway can send results while it is still receiving the body, but many clients and proxies do not support that.
nginx and Traefik stop forwarding a body once the response has started, and Python's `requests` reads nothing until it
has sent everything. For such senders, the body is first spooled to a temporary file.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections import deque
from collections.abc import Iterator
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import IO

from aiohttp import web

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.core.text.lines import lines
from palm.errors import JobCancelled, Overloaded, PalmError, PayloadTooLarge
from palm.gateway import request_params
from palm.gateway.body import CHUNK_BYTES, STALL_S, RequestBody, stalled
from palm.gateway.elements import elements
from palm.gateway.memory import SMALL_BYTES, Reservation
from palm.gateway.problems import release_frames
from palm.gateway.proxies import is_proxied

SPOOL_BYTES = 1 << 30
"""The limit on the total disk space used by request bodies that are buffered in temporary files."""

PAUSE_S = 2.0
"""The length of a pause in an upload after which the gateway assumes that the client may be waiting for results."""


class Spooling(Enum):
    """How much of a body is read before its job starts."""

    NONE = auto()
    UNTIL_PAUSE = auto()
    """Buffer the request body until the body ends, the upload pauses, or the disk space allowed for buffering runs out.
    This mode is for senders that might be able to read the response while they upload.
    """
    ALL = auto()


def spooling_for(request: web.Request) -> Spooling:
    """Decide how much of the request body to read before the job starts.

    If the request has a `duplex` query parameter, that parameter determines the answer. Otherwise the HTTP version and
    the headers are used to guess whether the sender can read a response while it uploads.
    """
    if "duplex" in request.query:
        return Spooling.NONE if request_params.flag(request, "duplex") else Spooling.ALL
    if is_proxied(request):
        return Spooling.ALL
    # nginx does not identify itself by default, but it sends `Connection: close`.
    if request.content_length is not None or not request.keep_alive:
        return Spooling.UNTIL_PAUSE
    return Spooling.NONE


@dataclass(eq=False)
class SpoolSpace:
    """Tracks the total disk space used by request bodies that are buffered in temporary files."""

    limit_bytes: int = SPOOL_BYTES
    used_bytes: int = 0


class Upload:
    """A request body that a job reads as messages.

    Call `start` before submitting the job, and `aclose` at the end. The `messages` generator runs on the job's own
    thread, because it uses the same blocking line splitter as `palm job`. All other methods run on the event loop.
    """

    def __init__(self, request: web.Request, reservation: Reservation, space: SpoolSpace) -> None:
        self._request = request
        self._body = RequestBody(request)
        self._spooling = spooling_for(request)
        self._is_json = request.content_type == "application/json"
        self._reservation = reservation
        self._space = space
        self._loop = asyncio.get_running_loop()
        self._file: IO[bytes] | None = None
        self._file_bytes = self._file_offset = 0
        self._unspooled: deque[bytes] = deque()
        """The chunks of the body that are still in memory. These chunks come later in the request body than the data
        that has been written to the temporary file.
        """
        self._line_bytes = 0
        self._error: PalmError | None = None
        """An error found in the body. The error is raised after the chunks that preceded it have been read."""
        self._unsplit_bytes = 0
        self._reader: asyncio.Task[bytes] | None = None
        self._is_closed = False

    async def aclose(self) -> None:
        self._is_closed = True
        self._release_file()
        if self._reader is not None and self._reader.cancel():
            await asyncio.wait([self._reader])  # aiohttp reads the rest of the body, and allows only one reader

    async def start(self) -> None:
        """Read as much of the body as must be read before the response starts.

        Raises:
            BadRequest: The body is truncated, malformed or stalled.
            PayloadTooLarge: The body must be buffered on disk, but exceeds the disk space allowed for uploads.
            Overloaded: The body must be buffered on disk, but there is no space for it at the moment.
        """
        announced = self._request.content_length or 0
        if self._spooling is Spooling.ALL:
            self._check_spool_size(announced)
        await self._body.request_content()
        if self._spooling is Spooling.NONE or announced > self._space.limit_bytes:
            return
        if self._spooling is Spooling.UNTIL_PAUSE:
            with suppress(PayloadTooLarge, Overloaded):
                await self._spool(PAUSE_S)
        elif not await self._spool(STALL_S):
            raise stalled()

    def messages(self) -> Iterator[bytes]:
        """Yield the lines of the body, or the elements of its JSON array."""
        try:
            for message in (elements if self._is_json else lines)(self._chunks(), MAX_PAYLOAD_BYTES):
                if self._unsplit_bytes > SMALL_BYTES:
                    self._loop.call_soon_threadsafe(self._reservation.shrink, len(message))
                self._unsplit_bytes = 0
                yield message
        except PalmError as error:
            release_frames(error)
            raise

    async def _spool(self, pause_s: float) -> bool:
        """Buffer the request body before the job starts. Return False if no data arrived for `pause_s` seconds before
        the body was complete.
        """
        buffered_bytes = 0
        while chunk := await self._body.read_within(pause_s):
            if not self._check_line_length(chunk):
                await self._drop_last_line(len(chunk), pause_s)
                return True
            self._unspooled.append(chunk)
            buffered_bytes += len(chunk)
            if buffered_bytes > CHUNK_BYTES:
                self._write_to_file()
                buffered_bytes = 0
        return chunk is not None

    def _write_to_file(self) -> None:
        """Move the chunks in memory to the temporary file. If writing fails, the chunks stay in memory."""
        data = b"".join(self._unspooled)
        self._check_spool_size(self._file_bytes + len(data))
        if self._space.used_bytes + len(data) > self._space.limit_bytes:
            raise Overloaded(f"other uploads fill the gateway's {self._space.limit_bytes} bytes of spool space")
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0, prefix="palm-upload-")  # noqa: SIM115  # see aclose
            if self._file.write(data) != len(data):
                raise OSError("the disk is full")
        except OSError as error:
            raise Overloaded(
                f"the gateway cannot spool the body ({error.strerror or error}): give it a writable TMPDIR"
            ) from error
        self._file_bytes += len(data)
        self._space.used_bytes += len(data)
        self._unspooled.clear()

    def _check_spool_size(self, size_bytes: int) -> None:
        if size_bytes > self._space.limit_bytes:
            raise PayloadTooLarge(
                f"the body exceeds the {self._space.limit_bytes} bytes that the gateway spools for a proxy: split the "
                "job, or add ?duplex=true if the proxy forwards a body and its response at the same time"
            )

    def _check_line_length(self, chunk: bytes) -> bool:
        """Track the length of the line being received. If the line exceeds the payload limit, store an error and return
        False.
        """
        end = max(chunk.rfind(b"\n"), chunk.rfind(b"\r"))
        self._line_bytes = self._line_bytes + len(chunk) if end < 0 else len(chunk) - end - 1
        if self._line_bytes > MAX_PAYLOAD_BYTES and not self._is_json:
            self._error = PayloadTooLarge(
                f"a line exceeds the payload limit of {MAX_PAYLOAD_BYTES} bytes; it and the lines after it were not "
                "sent: split it"
            )
        return self._error is None

    async def _drop_last_line(self, unstored_bytes: int, pause_s: float) -> None:
        """Discard an oversized line without loading it into memory. The preceding lines are still sent as messages."""
        valid_bytes = self._file_bytes + sum(map(len, self._unspooled)) + unstored_bytes - self._line_bytes
        self._unspooled.clear()
        self._space.used_bytes -= self._file_bytes - valid_bytes
        self._file_bytes = valid_bytes
        # Consume the rest of the body, because some clients read the results only after they have sent everything.
        while valid_bytes and self._request.content_length and await self._body.read_within(pause_s):
            pass

    def _release_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None
            self._space.used_bytes -= self._file_bytes

    def _chunks(self) -> Iterator[bytes]:
        # Raise an error on cancellation. If the iterator simply ended, a partial line would be sent as a message.
        try:
            while chunk := asyncio.run_coroutine_threadsafe(self._read(), self._loop).result():
                yield chunk
        except CancelledError:
            raise JobCancelled("the request ended before its body had been read completely") from None

    async def _read(self) -> bytes:
        if self._is_closed:
            raise JobCancelled("the request ended before its body had been read completely")
        self._reader = asyncio.current_task()
        if self._unsplit_bytes <= SMALL_BYTES:
            self._reservation.shrink(self._unsplit_bytes)  # earlier messages now count as in flight
        await self._reservation.reserve_partial(self._unsplit_bytes)
        chunk = await self._next_chunk()
        self._unsplit_bytes += len(chunk)
        return chunk

    async def _next_chunk(self) -> bytes:
        if self._file is not None and self._file_offset < self._file_bytes:
            size = min(CHUNK_BYTES, self._file_bytes - self._file_offset)
            chunk = os.pread(self._file.fileno(), size, self._file_offset)
            self._file_offset += len(chunk)
            return chunk
        self._release_file()
        if self._unspooled:
            return self._unspooled.popleft()
        if self._error is None:
            chunk = await self._body.read()
            if self._check_line_length(chunk):
                return chunk
        assert self._error is not None, "a line is too long"
        raise self._error
