"""Records the body of a request, and the writes during the body of a response, without changing either."""

from __future__ import annotations

import copy
import io
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import chain, islice
from typing import Any

from palm.sim.libraries.django.web import is_test_payload
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.recording.requests import Request

MAX_BODY_BYTES = 32 << 20


def record_input(request: Request, stream: Any) -> Any:
    """Record the body in a stream. Returns the stream that the application must read."""
    if is_test_payload(stream):
        add_to_body(request, copy.deepcopy(stream).read())
        return stream
    try:
        start = stream.tell()
        stream.seek(start)
    except (AttributeError, OSError):  # a socket, whose client may send the body late or never
        return _RecordedInput(stream, request)
    add_to_body(request, stream.read(MAX_BODY_BYTES + 1))
    stream.seek(start)
    return stream


def add_to_body(request: Request, data: bytes) -> None:
    if not request.problem:
        request.body += data
    if len(request.body) > MAX_BODY_BYTES:
        request.problem = f"its body is larger than {MAX_BODY_BYTES >> 20} MB"


def add_to_response(request: Request, chunks: Iterable[object]) -> None:
    for chunk in chunks:
        if isinstance(chunk, bytes | bytearray):
            request.response_checksum = zlib.crc32(chunk, request.response_checksum)


def may_read_ahead(request: Request, headers: Iterable[tuple[str, str]]) -> bool:
    """Whether a response may be a refusal, and is complete. The first chunk of a stream may wait for the test."""
    return request.may_be_refused and bool(content_length(headers))


def content_length(headers: Iterable[tuple[str, str]]) -> str:
    return next((str(value) for name, value in headers if name.lower() == "content-length"), "")


class _RecordedInput(io.RawIOBase):
    """Records a body as the application reads it."""

    def __init__(self, stream: Any, request: Request) -> None:
        self._stream, self._request = stream, request

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._stream.read(len(buffer))
        add_to_body(self._request, data)
        buffer[: len(data)] = data
        return len(data)

    def readline(self, *size: Any) -> bytes:
        line: bytes = self._stream.readline(*size)
        add_to_body(self._request, line)
        return line


class ResponseBody(Iterator[bytes]):
    """The body of a WSGI response, which runs the application's code after the application has returned."""

    def __init__(self, body: Iterable[bytes], request: Request, recorder: Recorder) -> None:
        self._body, self._chunks, self._recorder = body, iter(body), recorder
        self._request = replace(request, copies=[])  # a test may keep its responses, and a copy is large

    def read_ahead(self, request: Request) -> None:
        """Produce the first chunk as part of the request. An application that is a generator begins only then."""
        first = list(islice(self._chunks, 1))
        add_to_response(request, first)
        self._chunks = chain(first, self._chunks)
        self._request = replace(request, copies=[])

    def __next__(self) -> bytes:
        __tracebackhide__ = True
        with self._recorder.streaming(self._request):
            return next(self._chunks)

    def close(self) -> None:
        __tracebackhide__ = True
        with self._recorder.streaming(self._request):
            getattr(self._body, "close", lambda: None)()
