"""Encodes and decodes the messages between `palm gateway` and its WebSocket and gRPC clients (protos/gateway.proto)."""

from __future__ import annotations

from base64 import b64encode
from typing import NamedTuple, Sequence
from urllib.parse import quote

from google.protobuf.message import DecodeError

from palm.core.application_errors import encode_details
from palm.core.delivery.sequence_ranges import as_range
from palm.errors import ApplicationError, BadRequest, DeadlineExpired, HandlerFailed, Overloaded, PalmError, WaitTimeout
from palm.wire import gateway_pb2 as pb
from palm.wire.consecutive import packed_field
from palm.wire.failure import shorten
from palm.wire.parsing import parse

SERVICE = pb.DESCRIPTOR.services_by_name["Gateway"].full_name

KEEPALIVE = pb.Down().SerializeToString()
"""A WebSocket message that belongs to no job. Unlike a ping, it is visible to a program in a browser."""

_STATUS_TEXT_BYTES = 1_500
_TRAILER_ERROR_BYTES = 4_200
"""The size limit for an encoded error in gRPC trailers. gRPC clients reject trailers above 8 KiB, and those 8 KiB must
hold both the base64-encoded error and the percent-encoded status text.
"""

_TRAILER_DETAILS_BYTES = 3 * 1024
"""The part of that limit that details may take. Larger ones are omitted, because shortened JSON is unreadable."""

_FIXED_HEADERS_BYTES = 256
"""An upper bound for the names of a failed call's headers, their short values, and the frames before them."""

_UNESCAPED = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")


class Begin(NamedTuple):
    """The route and options with which a client starts a job or a call."""

    route: list[str]
    call: bool
    ordered: bool
    at_most_once: bool
    timeout_s: float | None
    deadline_s: float | None
    trace: bytes
    session: str
    again: list[int]
    next: int
    headers: dict[str, str] | None = None
    stream: bool = False
    affinity: str | None = None
    accepts_live: bool = False


class Up(NamedTuple):
    """A WebSocket message from a client."""

    job: int
    begin: Begin | None
    payloads: list[bytes]
    end: bool
    taken: int
    cancel: bool
    withheld: int
    size: int
    """The size of the encoded message in bytes."""


class MultipleResults(bytes):
    """The results of a message that produced either no result or more than one.

    This class is a `bytes` subclass whose value is the concatenated results, so that `len()` gives their total size.
    """

    results: tuple[bytes, ...]

    @classmethod
    def of(cls, results: tuple[bytes, ...]) -> MultipleResults:
        several = cls(b"".join(results))
        several.results = results
        return several


def decode_up(data: bytes) -> Up:
    """Decode a WebSocket message from a client. Raises BadFrame if it is malformed."""
    up = parse(pb.Up, data, "the message is not an `Up` from protos/gateway.proto")
    begin = _decode_begin(up.begin) if up.HasField("begin") else None
    return Up(up.job, begin, up.payload[:], up.end, up.taken, up.cancel, up.withheld, len(data))


def _decode_begin(begin: pb.Begin) -> Begin:
    return Begin(
        list(begin.route),
        begin.call,
        begin.ordered,
        begin.at_most_once,
        begin.timeout_us / 1e6 or None,
        begin.deadline_us / 1e6 or None,
        begin.trace,
        begin.session,
        list(begin.again),
        begin.next,
        dict(zip(begin.header[::2], begin.header[1::2], strict=False)) or None,
        begin.stream,
        begin.affinity if begin.HasField("affinity") else None,
        begin.accepts_live,
    )


def decode_grpc_message(data: bytes) -> tuple[Begin | None, bytes | None]:
    """Decode a message from a gRPC client into its job options (`Begin`) and its payload, either of which may be None.
    Raises `BadRequest` if the message is malformed.
    """
    try:
        message = pb.Message.FromString(data)
    except DecodeError as error:
        raise BadRequest("the message is not a `Message` from protos/gateway.proto") from error
    return (
        _decode_begin(message.begin) if message.HasField("begin") else None,
        message.payload if message.HasField("payload") else None,
    )


def encode_grpc_result(index: int, outcome: bytes | PalmError) -> bytes:
    """Encode the outcome of one message for a gRPC client."""
    if isinstance(outcome, bytes):
        return pb.Result(message=index, result=outcome).SerializeToString()
    return pb.Result(message=index, error=_error_message(outcome)).SerializeToString()


def encode_demand(job: int, count: int, until_bytes: int, *, reduces: bool) -> bytes:
    """Encode a flow control message that asks a WebSocket client to send `count` more payloads."""
    return pb.Down(job=job, demand=count, until_bytes=until_bytes, reduces=reduces).SerializeToString()


def encode_outcomes(job: int, indexes: Sequence[int], values: Sequence[bytes | PalmError]) -> bytes:
    """Encode the result or error of each message, together with the message's index."""
    down = pb.Down(job=job)
    consecutive, indexes = b"", as_range(indexes)
    if isinstance(indexes, range):
        consecutive = packed_field(pb.Down.SEQUENCE_FIELD_NUMBER, indexes)
    else:
        down.sequence.extend(indexes)
    if set(map(type, values)) == {bytes}:
        down.payload.extend(values)  # type: ignore[arg-type]  # they are bytes
        return down.SerializeToString() + consecutive
    for value in values:
        if isinstance(value, PalmError):
            down.outcome.append(pb.FAILED)
            down.payload.append(encode_error(value))
        elif isinstance(value, MultipleResults):
            down.outcome.append(pb.SEVERAL)
            down.payload.append(pb.Results(result=value.results).SerializeToString())
        else:
            down.outcome.append(pb.RESULT)
            down.payload.append(value)
    return down.SerializeToString() + consecutive


def encode_call_result(job: int, result: bytes | None) -> bytes:
    """Encode the final result of a call for a WebSocket client."""
    return pb.Down(job=job, payload=[result or b""], over=True, none=result is None).SerializeToString()


def encode_streamed_results(job: int, results: Sequence[bytes]) -> bytes:
    """Encode the next results of a streaming call for a WebSocket client."""
    return pb.Down(job=job, payload=results).SerializeToString()


def encode_live(job: int) -> bytes:
    """Encode the message that tells a WebSocket client that its stream is live."""
    return pb.Down(job=job, live=True).SerializeToString()


def encode_end(job: int, error: PalmError | None) -> bytes:
    """Encode the message that tells a WebSocket client that a job has finished. If `error` is given, the message says
    instead that the job or call has failed.
    """
    return pb.Down(job=job, over=True, error=None if error is None else _error_message(error)).SerializeToString()


def encode_trailers(error: PalmError) -> tuple[str, bytes]:
    """Return the status text and the `Error` for a failed gRPC call, shortened to fit in its trailers."""
    encoded = _error_message(error)
    text, limit = encoded.text, _STATUS_TEXT_BYTES
    while len(quote(text, safe=_UNESCAPED)) > _STATUS_TEXT_BYTES:
        text, limit = shorten(encoded.text, limit), limit // 2
    if len(encoded.details.encode()) > _TRAILER_DETAILS_BYTES:
        encoded.details, encoded.details_omitted = "", True
    limit = _TRAILER_ERROR_BYTES // 2
    while encoded.ByteSize() > _TRAILER_ERROR_BYTES:
        encoded.text = shorten(encoded.text, limit)
        for field, value in encoded.handler.ListFields():
            if isinstance(value, str):
                setattr(encoded.handler, field.name, shorten(value, limit))
        limit = limit * 7 // 8
    return text, encoded.SerializeToString()


def headers_size(text: str, encoded_error: bytes) -> int:
    """Return the most bytes that a response's headers take, if they include the results of `encode_trailers`."""
    return _FIXED_HEADERS_BYTES + len(quote(text, safe=_UNESCAPED)) + len(b64encode(encoded_error))


def encode_error(error: PalmError) -> bytes:
    """Serialize an exception as the `Error` message of the gateway protocol."""
    return _error_message(error).SerializeToString()


def error_name(kind: type[PalmError]) -> str:
    """Return the name under which an exception class is reported to gateway clients.

    Subclasses of the timeout errors, such as the errors for overload, are reported under the name of their base class.
    """
    return next((base for base in (DeadlineExpired, WaitTimeout) if issubclass(kind, base)), kind).__name__


def _error_message(error: PalmError) -> pb.Error:
    encoded = pb.Error(name=error_name(type(error)), text=_valid_utf8(str(error)), definite=error.definite)
    if isinstance(error, Overloaded | HandlerFailed) and error.retry_after is not None:
        encoded.retry_after_us = max(0, round(error.retry_after * 1e6))
    if isinstance(error, Overloaded) and encoded.name != "Overloaded":
        encoded.cause = "Overloaded"
    if isinstance(error, HandlerFailed):
        encoded.cause = error.cause or ""
        encoded.handler.kind = _valid_utf8(error.kind)
        encoded.handler.text = _valid_utf8(error.text)
        encoded.handler.server = error.server
        encoded.handler.function = error.function
        encoded.handler.attempt = error.attempt
        if isinstance(error, ApplicationError):
            encoded.text = encoded.handler.text
            encoded.status = error.status
            encoded.details = "" if error.details is None else encode_details(error.details)
        else:
            encoded.handler.traceback = _valid_utf8(error.remote_traceback)
            encoded.handler.place = _valid_utf8(error.place)
            encoded.handler.instance = error.instance
    return encoded


def _valid_utf8(text: str) -> str:
    """Replace lone surrogates, which protobuf rejects."""
    return text.encode(errors="replace").decode()
