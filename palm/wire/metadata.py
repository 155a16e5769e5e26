"""Encodes and decodes the metadata that travels with a message: its user-defined headers, its trace ID and its message
ID.

Clients and servers pass metadata along as opaque bytes, and decode it only when user code asks for it. Metadata that
applies to a whole job is stored in `Header.metadata`. Metadata for a single message is stored in `Batch.metadata`, and
takes precedence over the job's metadata.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import lru_cache
from itertools import chain
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError
from msgspec import structs

from palm.core.control import MOVE_MARK
from palm.core.message import Batch
from palm.errors import BadRequest
from palm.wire.palm_pb2 import Metadata as MetadataMessage

MAX_HEADERS = 64
MAX_HEADERS_BYTES = 8 * 1024
"""The limit on the total size of a message's header names and values in UTF-8. Headers are kept small because they are
sent to every stage of the pipeline.
"""

MAX_ID_BYTES = 4 * 1024

MAX_PROGRESS_BYTES = 4 * 1024

MAX_METADATA_BYTES = 16 * 1024
"""The size limit for encoded metadata. The limit leaves room for headers and a message ID of the maximum size."""

_TRACE_FIELD = MetadataMessage(trace=bytes(16)).SerializeToString()[:-16]
"""The protobuf tag and length that precede a trace id."""

HAS_PAIRS = MetadataMessage(has_pairs=True).SerializeToString()
"""Sets `Metadata.has_pairs` when it is appended to a job's other metadata."""

ENDS_IN_MAP_REDUCE = MetadataMessage(ends_in_map_reduce=True).SerializeToString()
"""Sets `Metadata.ends_in_map_reduce` in the same way."""

FINISHES = MetadataMessage(finishes=True).SerializeToString()
"""Sets `Metadata.finishes` in the same way."""

TRACE_HEADERS = ("baggage", "tracestate", "traceparent")
"""The W3C tracing headers, in the order in which they are dropped if a message's headers exceed the limits."""

_TRACING_HEADER = re.compile(
    r"traceparent|tracestate|baggage|b3|uber-trace-id|x-amzn-trace-id|x-cloud-trace-context|sentry-trace"
    r"|(x-b3|uberctx|ot-tracer|ot-baggage|x-datadog)-.+",
    re.IGNORECASE,
)
"""The headers of W3C Trace Context, of OpenTelemetry's other propagators, and of the common tracing services."""

# Only later versions may have more fields. A comma means that the values of a repeated header were joined.
_TRACEPARENT = re.compile(
    r"(?:(00)|(?!ff|00)[0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?(1)|(?:-[^,]*)?)"
)


class Metadata(NamedTuple):
    """The decoded metadata of a message. `Metadata` objects are cached and shared, so their `headers` mapping must not
    be modified.
    """

    headers: Mapping[str, str]
    trace: bytes
    id: str
    id_offset: int | None
    record: bytes = b""
    """The encoded `Record` of a message of a named job."""
    origin: str = ""
    """Together with the ID, identifies a task's row or a named job's record, whichever client sends it."""
    stored_stages: int = 0
    """How many of the route's first stages leave their retries to a task's dispatcher."""
    first_stage: int = 0
    """For a task that is sent from the middle of its route, the index of that stage."""
    part: int | None = None
    """For a task that was split before `first_stage`, the position of this part. The ID already includes it."""
    fence: bytes = b""
    """Names a task's claim, as `palm.tasks.dispatch.progress` describes. It is empty for any other message."""
    progress: bytes = b""
    """The JSON that the stage `progress_stage` of a task had stored when the task was claimed."""
    progress_stage: int = 0
    deadline_lag_ns: int = 0
    """For a call whose timeout comes first, how long after the message's own deadline the user's deadline is."""
    has_pairs: bool = False
    """Whether the payloads for the route's first stage are the results of a `MapReduceServer`."""
    ends_in_map_reduce: bool = False
    """Whether the route's last stage is a `MapReduceServer`, and the client can read `palm.wire.columns`."""
    finishes: bool = False
    """Whether the client knows that the map-reduce's function has the option `finish`, and will ask for that step."""

    def id_of(self, sequence: int) -> str:
        """Return the ID that the sender assigned to the message with this sequence number, or "" if the sender assigned
        no ID.
        """
        return self.id if self.id_offset is None else f"{self.id}{sequence + self.id_offset}"

    def index_in_job(self, sequence: int) -> int:
        """Return the index of the message with this sequence number. A named job spreads its inputs over several
        ordinary jobs, so only its numbered IDs, which begin with `origin`, have its own indexes.
        """
        id = self.id_of(sequence)
        is_numbered = self.origin and id.startswith(self.origin) and id[len(self.origin) :].isdecimal()
        return int(id[len(self.origin) :]) if is_numbered else sequence


_EMPTY = Metadata({}, b"", "", None)


def encode_metadata(
    headers: Mapping[str, str] | None = None,
    *,
    trace: bytes = b"",
    id: str = "",
    id_offset: int | None = None,
    record: bytes = b"",
    origin: str = "",
) -> bytes:
    """Encode message metadata, or return `b""` if there is none. Raises `BadRequest` if the headers are invalid or the
    ID is too long.

    If `id_offset` is given, many messages can share the encoded metadata and still have distinct, consecutive IDs. The
    ID of each message is then the string `id`, followed by the sum of `id_offset` and the message's sequence number.
    """
    if headers is None and not trace and not id and id_offset is None and not record and not origin:
        return b""
    if id and len(id.encode()) > MAX_ID_BYTES:
        raise BadRequest(f"the message id {id[:40]!r}... is longer than {MAX_ID_BYTES} bytes")
    texts = None if headers is None else _flatten_headers(headers)
    return MetadataMessage(
        header=texts, trace=trace, id=id, id_offset=id_offset, record=record, origin=origin
    ).SerializeToString()


def encode_task_metadata(
    *,
    id: str = "",
    origin: str = "",
    stored_stages: int = 0,
    start_by: float | None = None,
    first_stage: int = 0,
    part: int | None = None,
    fence: bytes | None = None,
    progress: bytes | None = None,
    progress_stage: int | None = None,
) -> bytes:
    """Encode the metadata that a dispatcher adds to a task or to its job. See `Metadata` and `start_by_in`."""
    return MetadataMessage(
        id=id,
        origin=origin,
        stored_stages=stored_stages,
        start_by=start_by,
        first_stage=first_stage,
        part=part,
        fence=fence,
        progress=progress,
        progress_stage=progress_stage,
    ).SerializeToString()


def encode_call_metadata(headers: Mapping[str, str] | None, trace: bytes) -> bytes:
    """Encode the metadata of a call. This function is faster than `encode_metadata` when many calls have the same
    headers. `trace` must be either empty or 16 bytes long.
    """
    encoded = b""
    if headers is not None:
        try:
            encoded = _encode_headers(*headers.items()) if type(headers) is dict else encode_metadata(headers)
        except TypeError:  # an unhashable value, for which `encode_metadata` raises a clearer error
            encoded = encode_metadata(headers)
    return encoded + _TRACE_FIELD + trace if trace else encoded


def encode_deadline_lag(lag_s: float) -> bytes:
    """Encode `Metadata.deadline_lag_ns`, to be appended to a call's other metadata."""
    return MetadataMessage(deadline_lag_us=max(1, int(min(lag_s, 1e9) * 1e6))).SerializeToString()


@lru_cache(maxsize=64)
def _encode_headers(*items: tuple[str, str]) -> bytes:
    return encode_metadata(dict(items))


def _flatten_headers(headers: Mapping[str, str]) -> list[str]:
    """Flatten the headers into a list of the form `[name, value, name, value, ...]`. Raises `BadRequest` if a name or
    value is not a string, or if the headers exceed the size limits even without the tracing headers.
    """
    if type(headers) is not dict and not isinstance(headers, Mapping):
        raise BadRequest(f"headers is of type {type(headers).__name__}; it must be a dict of strings")
    texts = list(chain.from_iterable(headers.items()))
    try:
        size = len("".join(texts).encode())
    except TypeError:
        name, value = next(pair for pair in headers.items() if not all(isinstance(text, str) for text in pair))
        raise BadRequest(
            f"header {name!r:.80} has a value of type {type(value).__name__}; names and values must be strings"
        ) from None
    except UnicodeEncodeError as error:
        raise BadRequest(f"headers cannot be encoded as UTF-8: {error.reason}") from None
    if "" in headers:
        raise BadRequest("a header has an empty name")
    if size > MAX_HEADERS_BYTES or len(headers) > MAX_HEADERS:
        for dropped in filter(headers.__contains__, TRACE_HEADERS):  # tracing must never fail a call
            return _flatten_headers({name: value for name, value in headers.items() if name != dropped})
        raise BadRequest(
            f"{len(headers)} headers of {size} bytes exceed the limit of {MAX_HEADERS} headers and "
            f"{MAX_HEADERS_BYTES} bytes: put large values in the payload"
        )
    return texts


@lru_cache(maxsize=64)
def decode_metadata(raw: bytes) -> Metadata:
    """Decode message metadata. Malformed metadata is treated as empty, so that it cannot break logging or error
    handling.
    """
    try:
        message = MetadataMessage.FromString(raw)
    except DecodeError:
        return _EMPTY
    texts = message.header[:]
    headers = dict(zip(texts[::2], texts[1::2], strict=False))
    return Metadata(
        headers,
        message.trace if len(message.trace) == 16 else trace_in(headers),
        message.id,
        message.id_offset if message.HasField("id_offset") else None,
        message.record,
        message.origin,
        message.stored_stages,
        message.first_stage,
        message.part if message.HasField("part") else None,
        message.fence,
        message.progress,
        message.progress_stage,
        message.deadline_lag_us * 1_000,
        message.has_pairs,
        message.ends_in_map_reduce,
        message.finishes,
    )


def decode_progress(raw: bytes | None) -> Any:
    """Decode a task's progress. Returns None if it has none, or if a worker has sent something other than JSON."""
    try:
        return json.loads(raw) if raw else None
    except (ValueError, RecursionError):
        return None


def start_by_in(raw: bytes) -> float | None:
    """Return the Unix time after which a task must not start, if its metadata has one."""
    try:
        return MetadataMessage.FromString(raw).start_by or None
    except DecodeError:
        return None


def without_moves(batch: Batch) -> Batch:
    """Return the batch as its function sees it, without the attempts that only moved a call between queues."""
    if batch.attempts is None or batch.metadata is None:
        return batch
    attempts, metadata = [], {}
    for sequence, attempt in zip(map(int, batch.sequences), batch.attempts, strict=True):
        raw = batch.metadata.get(sequence, b"")
        moves = _count_moves(raw)
        attempts.append(max(1, attempt - moves))
        if rest := raw.removesuffix(MOVE_MARK * moves):
            metadata[sequence] = rest
    if attempts == batch.attempts:
        return batch
    return structs.replace(batch, attempts=attempts if max(attempts) > 1 else None, metadata=metadata or None)


def _count_moves(raw: bytes) -> int:
    try:
        return len(MetadataMessage.FromString(raw).moves)
    except DecodeError:
        return 0


def trace_in(headers: Mapping[str, str]) -> bytes:
    """Return the trace ID from the W3C `traceparent` header. A malformed `traceparent` header is ignored, as the W3C
    standard requires.
    """
    match = _TRACEPARENT.fullmatch(headers.get("traceparent", "").strip())
    return bytes.fromhex(match[2]) if match else b""


def headers_without_tracing(raw: bytes) -> list[tuple[str, str]]:
    """Return the names and values of the headers in encoded metadata, sorted, except those that carry a trace."""
    headers = decode_metadata(raw).headers
    return sorted((name, value) for name, value in headers.items() if not _TRACING_HEADER.fullmatch(name))


def metadata_of(batch: Batch, index: int) -> Metadata:
    """Return the metadata of one message of a batch, merged with the metadata of the message's job."""
    header = batch.header
    raw = b"" if batch.metadata is None else batch.metadata.get(int(batch.sequences[index]), b"")
    metadata = decode_metadata(header.metadata) if header.metadata else _EMPTY
    if raw:
        message = decode_metadata(raw)
        id_source = message if message.id or message.id_offset is not None else metadata
        headers = {**metadata.headers, **message.headers} if metadata.headers else message.headers
        metadata = id_source._replace(
            headers=headers,
            trace=message.trace or metadata.trace,
            origin=message.origin or metadata.origin,
            deadline_lag_ns=message.deadline_lag_ns,
        )
    return metadata._replace(trace=header.trace) if header.trace else metadata
