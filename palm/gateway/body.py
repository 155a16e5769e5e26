"""Reads a request body in bounded chunks, decompresses it and converts text to UTF-8.

aiohttp's own decompression is switched off, because it accepts a truncated gzip stream and ignores unknown encodings.
"""

from __future__ import annotations

import asyncio
import codecs
import io
import zlib
from collections.abc import Iterable, Iterator
from http import HTTPStatus

from aiohttp import HttpVersion11, hdrs, web
from aiohttp.http import HttpProcessingError

from palm.core.limits import MAX_PAYLOAD_BYTES
from palm.errors import BadRequest, PayloadTooLarge
from palm.gateway.memory import Reservation
from palm.gateway.problems import RequestRejected

CHUNK_BYTES = 64 * 1024

STALL_S = 60.0
"""How long an upload may pause when the gateway has to buffer the whole body. The pause is limited because the partial
body occupies memory or disk space.
"""

_NOT_CHARSETS = {"idna", "punycode", "raw-unicode-escape", "unicode-escape", "undefined", "utf-7"}
"""The Python text codecs that a request may not name as its charset. Each of these codecs either is not a real
character set or can buffer an unlimited amount of input.
"""


async def read_payload(request: web.Request, reservation: Reservation) -> bytes:
    """Return the whole request body as one payload, after reserving memory for it.

    Raises:
        PayloadTooLarge: The body exceeds the payload limit. If `Content-Length` exceeds the limit, the body is not
            read.
        BadRequest: The body is truncated, malformed or stalled, or its encoding is not supported.
        Overloaded: The gateway has no memory available for the body.
    """
    body = RequestBody(request)
    announced = request.content_length or 0
    if announced > MAX_PAYLOAD_BYTES:
        raise _too_large(f"of {announced} bytes ")
    await reservation.reserve(announced)
    if announced and body.is_verbatim and request.content.is_eof():
        return request.content.read_nowait()  # the usual case: a small body arrives with its headers
    await body.request_content()
    payload = io.BytesIO()
    while chunk := await body.read_within(STALL_S):
        size = payload.tell() + len(chunk)
        if size > MAX_PAYLOAD_BYTES:
            raise _too_large("")
        if size > announced:
            await reservation.reserve_partial(size)
        payload.write(chunk)
    if chunk is None:
        raise stalled()
    reservation.shrink(payload.tell())
    return payload.getvalue()


def stalled() -> RequestRejected:
    """Return the 408 error for an upload that has sent nothing for `STALL_S` seconds."""
    return RequestRejected(HTTPStatus.REQUEST_TIMEOUT, f"no more of the body arrived for {STALL_S:g} s")


async def defer_continue(request: web.Request) -> None:
    """Handle the `Expect` header by doing nothing.

    `RequestBody` sends `100 Continue` later, once the request has been accepted, so that the client never uploads the
    body of a rejected request.
    """


class RequestBody:
    """The decoded body of a request. Raises RequestRejected if its encoding or charset is not supported."""

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self._inflater = _inflater_for(request)
        self._transcoder = _transcoder_for(request)
        self._decoded: Iterator[bytes] = iter(())
        self._has_ended = False

    @property
    def is_verbatim(self) -> bool:
        """Whether the body needs no decoding."""
        return self._inflater is None and self._transcoder is None

    async def request_content(self) -> None:
        """Send `100 Continue` if the client is waiting for that response before it sends the request body."""
        request = self._request
        if request.headers.get("Expect", "").lower() == "100-continue" and request.version == HttpVersion11:
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            request.writer.output_size = 0  # otherwise aiohttp assumes that the response has started

    async def read(self) -> bytes:
        """Return the next chunk of the body, or b"" at the end. Cancelling this coroutine loses no data.

        Raises BadRequest, rather than returning b"", if the body is truncated or malformed.
        """
        if self._inflater is not None:
            await asyncio.sleep(0)  # a small body can expand to many chunks without any I/O
        while not (chunk := next(filter(None, self._decoded), b"")) and not self._has_ended:
            try:
                raw = await self._request.content.readany()
            except (web.RequestPayloadError, HttpProcessingError) as error:
                raise BadRequest("the body is truncated, or its chunked encoding is malformed") from error
            self._has_ended = not raw
            chunks = [raw] if self._inflater is None else self._inflater.inflate(raw)
            self._decoded = iter(chunks) if self._transcoder is None else self._to_utf8(chunks)
        return chunk

    async def read_within(self, timeout_s: float) -> bytes | None:
        """Return the next chunk of the body, or None if nothing arrives within `timeout_s` seconds."""
        if self._request.content.is_eof():
            return await self.read()
        try:
            async with asyncio.timeout(timeout_s):
                return await self.read()
        except TimeoutError:
            return None

    def _to_utf8(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        assert self._transcoder is not None, "the body has a charset"
        try:
            for chunk in chunks:
                yield self._transcoder.decode(chunk).encode()
            yield self._transcoder.decode(b"", final=self._has_ended).encode()
        except UnicodeError as error:
            raise BadRequest(f"the body is not valid {self._request.charset}, the charset in Content-Type") from error


class _Inflater:
    """Decompresses gzip, including concatenated files, or deflate with or without its zlib header."""

    def __init__(self, encoding: str) -> None:
        self._encoding = encoding
        self._stream: zlib._Decompress | None = None

    def inflate(self, data: bytes) -> Iterator[bytes]:
        """Decompress `data` and yield the output in chunks of bounded size. Empty `data` marks the end of the body."""
        if not data and not (self._stream and self._stream.eof):
            raise BadRequest(f"the {self._encoding} body is truncated")
        has_more_output = False
        while data or has_more_output:
            if self._stream is None or self._stream.eof:
                self._stream = zlib.decompressobj(self._window_bits(data[0]))
            try:
                chunk = self._stream.decompress(data, CHUNK_BYTES)
            except zlib.error as error:
                raise BadRequest(f"the body is not valid {self._encoding}: {error}") from error
            data = self._stream.unused_data if self._stream.eof else self._stream.unconsumed_tail
            has_more_output = len(chunk) == CHUNK_BYTES and not self._stream.eof
            yield chunk

    def _window_bits(self, first_byte: int) -> int:
        if self._encoding != "deflate":
            return 16 + zlib.MAX_WBITS
        return zlib.MAX_WBITS if first_byte & 0x0F == zlib.DEFLATED else -zlib.MAX_WBITS


def _inflater_for(request: web.Request) -> _Inflater | None:
    if hdrs.CONTENT_ENCODING not in request.headers and hdrs.TRANSFER_ENCODING not in request.headers:
        return None
    transfer = ", ".join(request.headers.getall("Transfer-Encoding", ["chunked"]))
    if transfer.strip().lower() != "chunked":
        raise RequestRejected(
            HTTPStatus.NOT_IMPLEMENTED, f"Transfer-Encoding {transfer!r:.80} is not supported: use Content-Encoding"
        )
    names = ",".join(request.headers.getall("Content-Encoding", [])).lower().replace(",", " ").split()
    match [name for name in names if name != "identity"]:
        case []:
            return None
        case ["gzip" | "x-gzip" | "deflate" as encoding]:
            return _Inflater(encoding)
    raise RequestRejected(
        HTTPStatus.UNSUPPORTED_MEDIA_TYPE,
        f"Content-Encoding {', '.join(names)!r:.80} is not supported: send gzip, deflate or an uncompressed body",
        {"Accept-Encoding": "gzip, deflate"},
    )


def _transcoder_for(request: web.Request) -> codecs.IncrementalDecoder | None:
    """Return a decoder if the body is text in a charset other than UTF-8. Server functions expect text in UTF-8."""
    if ";" not in request.headers.get(hdrs.CONTENT_TYPE, ""):
        return None
    charset, media_type = request.charset, request.content_type
    if not charset or not (media_type.startswith("text/") or media_type.endswith("json")):
        return None
    try:
        codec = codecs.lookup(charset)
        if codec.name in _NOT_CHARSETS:
            raise LookupError(charset)
        "".encode(charset)  # raises LookupError for codecs such as zlib and base64
    except (LookupError, ValueError):
        raise RequestRejected(
            HTTPStatus.UNSUPPORTED_MEDIA_TYPE, f"the charset {charset!r:.80} is not supported: send UTF-8"
        ) from None
    return None if codec.name in ("utf-8", "ascii") else codec.incrementaldecoder()


def _too_large(size: str) -> PayloadTooLarge:
    return PayloadTooLarge(
        f"the body {size}exceeds the payload limit of {MAX_PAYLOAD_BYTES} bytes: split it, and send it to /job"
    )
