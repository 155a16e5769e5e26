"""Serializes the messages between an instance and a worker process that runs its functions (protos/worker.proto)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from struct import Struct
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import DecodeError

from palm.core.delivery.parts import MAX_PARTS, path_of
from palm.core.message import Batch, Header, Joined, PartFailed, Payload, Peer
from palm.errors import BadFrame, PalmError
from palm.wire import worker_pb2 as pb
from palm.wire.consecutive import packed_field, varint
from palm.wire.gateway import encode_error
from palm.wire.metadata import Metadata, metadata_of

VERSION = 1
REVISION = 1
"""The revision of the worker protocol, which tells a worker process which optional additions to the protocol it may
use.
"""
PREFIX = 4
"""The size in bytes of a frame's length prefix."""

GO = b"\1"
NO_MORE = b"\0"
"""The single bytes that a worker process reads between function calls: `GO` permits the next call, and `NO_MORE` ends
the current batch of calls.
"""


class Function(NamedTuple):
    name: str
    retries: int
    backoff_s: float | None
    timeout_s: float | None
    at_most_once: bool
    concurrency: int | None
    batch: int | None
    callers: tuple[str, ...] | None
    shares_process: bool = False
    optional_result: bool = False


class Offers(NamedTuple):
    """A worker program's description of the server that it implements: its kind, name, functions and attributes."""

    kind: str
    name: str
    functions: tuple[Function, ...]
    attributes: Mapping[str, object] = {}
    """The settings of the worker's server, as the class attributes that an equivalent Python server would have.
    Settings that the worker did not specify are omitted.
    """


class WorkerReady(NamedTuple):
    """A worker process's announcement that it is ready for work. `shares` is true if the worker communicates through
    shared memory instead of named pipes.
    """

    shares: bool = False
    is_cancellable: bool = False


class Ring(NamedTuple):
    """A worker process's notification that it has written results, which the instance can now read and decode with
    `ended()`.

    `over` is true if the worker has finished all the work that it was given. `took_ns` is the time that the worker has
    spent in function calls since its last notification. `more` is true if the instance must keep reading results until
    the next notification.
    """

    over: bool
    took_ns: int
    more: bool


class Failed(NamedTuple):
    why: str


class Native(NamedTuple):
    """Opaque data exchanged between an instance and a Python worker."""

    data: bytes


class RequestKind(IntEnum):
    """The operation that a function in a worker process requests: a call to another server, or an operation on the
    store.
    """

    CALL = pb.CALL
    GET = pb.GET
    SET = pb.SET
    APPEND = pb.APPEND
    DELETE = pb.DELETE
    LIST = pb.LIST
    DROP = pb.DROP
    NOW = pb.NOW
    CHANGES = pb.CHANGES
    COMPARE_AND_SET = pb.COMPARE_AND_SET
    INCREMENT = pb.INCREMENT


class MessageRef(NamedTuple):
    """Identifies a message that was sent to a worker process, by the number of its batch (`work`) and its position in
    that batch. If `work` is 0, the reference does not point to any message.
    """

    work: int
    position: int


class FunctionRequest(NamedTuple):
    """A request from a function in a worker process to call another server or to access the store."""

    number: int
    op: RequestKind
    key: str
    value: bytes
    session: str
    timeout_s: float | None
    after: tuple[int, int]
    """A version of the store, as a pair of the store's epoch and a version number within that epoch."""
    message: MessageRef | None = None
    """The message that the function was processing when it made the request, or None if the worker did not report the
    message.
    """
    expected: bytes | None = None
    ttl_s: float | None = None
    session_ttl_s: float | None = None
    headers: dict[str, str] | None = None


class Yielded(NamedTuple):
    """A result that a function has yielded while it is still running. `place` is the index of this result among all the
    results for the same message.
    """

    message: MessageRef
    place: int
    result: bytes


class Finished(NamedTuple):
    """The outcomes of a function call that a worker process ran concurrently with other calls."""

    work: int
    outcomes: list[Outcome]
    took_ns: int


class StoreChange(Protocol):
    """The interface of `palm.client.store.Change`."""

    @property
    def kind(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes: ...
    @property
    def version(self) -> tuple[int, int]: ...


class Found(NamedTuple):
    """The result of a `FunctionRequest`."""

    values: Sequence[bytes] = ()
    total: int = 0
    version: tuple[int, int] | None = None
    changes: Sequence[StoreChange] = ()


class Logged(NamedTuple):
    """A log record from a function in a worker process, with the ID of the message that the function was processing.

    `job` is empty if the function was not processing a message. If `mark` is not empty, the record is not a log line,
    but reports that the worker has reached the fault injection point with that name.
    """

    level: int
    text: str
    job: str
    sequence: int
    trace: str
    mark: str


Own = Native | FunctionRequest | Logged | Yielded
"""The types of message that only some worker implementations send, depending on their programming language."""

Said = Offers | WorkerReady | Ring | Failed | Finished | Own


class CallResults(NamedTuple):
    """The results of one function call. Each result is either a plain payload, or a pair of an output name and a
    payload.
    """

    results: list[Any]


BAD_PAYLOAD = "palm.BadPayload"
"""The error kind that a worker process reports when a payload does not match the function's argument type. In that case
the function was never called.
"""


class Threw(NamedTuple):
    kind: str
    text: str
    traceback: str
    may_retry: bool


class Expired(NamedTuple):
    """The outcome of a function call that was skipped because its deadline had already passed."""


class Cancelled(NamedTuple):
    """The call failed after it had been cancelled, so its failure is not the function's fault."""


Outcome = bytes | None | CallResults | Threw | Expired | Cancelled | Native


class Asked(Protocol):
    """The interface of `palm.ports.child.ChildMessages`."""

    @property
    def header(self) -> Header: ...
    @property
    def sequences(self) -> Sequence[int]: ...
    @property
    def payloads(self) -> Sequence[Payload]: ...
    @property
    def attempts(self) -> Sequence[int] | None: ...
    @property
    def tries(self) -> int: ...
    @property
    def remaining_ns(self) -> int | None: ...
    @property
    def metadata(self) -> Mapping[int, bytes] | None: ...


# -- encoding by the instance -----------------------------------------------------------------------------------------


def encode_init(
    server: str, instance: Peer, max_payload_bytes: int, native: bytes = b"", db: str = "", max_results_bytes: int = 0
) -> bytes:
    word = pb.Birth(server=server, instance=instance, max_payload_bytes=max_payload_bytes, native=native, db=db)
    word.revision, word.max_results, word.max_results_bytes = REVISION, MAX_PARTS, max_results_bytes
    return _framed(pb.ToWorker(birth=word))


def work(
    function: str, messages: Sequence[Asked], sizes: Sequence[int] | None, number: int = 0, concurrent: bool = False
) -> bytes:
    """Encode a batch of messages for a worker process to run `function` on.

    `sizes` gives the number of messages to pass to each call of the function, or is None for one message per call.
    """
    joined = not isinstance(messages[0].payloads[0], bytes)
    word = pb.Work(function=function, joined=joined, size=sizes, number=number, concurrent=concurrent)
    sequences = messages[0].sequences
    # Write a single packed field, because the Java library reads only the last of several.
    consecutive = packed_field(_SEQUENCE, sequences) if len(messages) == 1 and isinstance(sequences, range) else b""
    has_left = any(one.remaining_ns is not None for one in messages)
    has_attempts = any(one.attempts is not None for one in messages)
    has_tries = any(one.tries != 1 for one in messages)
    has_places = any(one.header.parts for one in messages)
    for one in messages:
        header, count = one.header, len(one.sequences)
        payloads: Any = one.payloads
        word.payload.extend(map(_joined, payloads) if joined else payloads)
        batch = Batch(header, 0, one.sequences, [], metadata=one.metadata)
        for index in range(count if one.metadata else 1):  # a message with its own metadata is a job to the worker
            word.job.append(_job(header, metadata_of(batch, index)))
            word.job_count.append(1 if one.metadata else count)
        if not consecutive:
            word.sequence.extend(one.sequences)
        if has_left:
            word.left_us.extend([0 if one.remaining_ns is None else max(one.remaining_ns, 0) // 1000 + 1] * count)
        if has_attempts:
            word.attempt.extend(one.attempts or [1] * count)
        if has_tries:
            word.tries.extend([one.tries] * count)
        if has_places:
            word.place.extend(pb.Place(part=[step.position for step in path_of(one)]) for one in one.sequences)
    # Add the ToWorker tag by hand, because nesting the message would copy every payload.
    body = word.SerializeToString()
    size = len(body) + len(consecutive)
    before = _WORK + varint(size)
    return b"".join(((len(before) + size).to_bytes(PREFIX, "big"), before, body, consecutive))


_SEQUENCE = pb.Work.SEQUENCE_FIELD_NUMBER
_WORK = varint(pb.ToWorker.WORK_FIELD_NUMBER << 3 | 2)


def _job(header: Header, metadata: Metadata) -> pb.Job:
    return pb.Job(
        client=header.job.client,
        number=header.job.number,
        trace=metadata.trace,
        session=header.session,
        stage=header.stage,
        stream=header.early,
        header=[text for pair in metadata.headers.items() for text in pair],
        caller=header.caller,
        id=metadata.id,
        id_offset=metadata.id_offset,
    )


def _joined(results: Joined) -> bytes:
    return pb.Joined(part=map(_part, results)).SerializeToString()


def _part(one: bytes | None | PartFailed) -> pb.Part:
    if isinstance(one, PartFailed):
        return pb.Part(failed=pb.PartFailed(part=one.part, reason=one.reason, kind=one.kind, text=one.text))
    return pb.Part(result=one)


def native_work(function: str, payloads: Sequence[bytes], native: bytes) -> bytes:
    return _framed(pb.ToWorker(work=pb.Work(function=function, payload=payloads, native=native)))


def end() -> bytes:
    return _framed(pb.ToWorker(end=pb.End()))


def cancel(work: int, *, interrupt: bool) -> bytes:
    return _framed(pb.ToWorker(cancel=pb.Cancel(work=work, interrupt=interrupt)))


def answer(number: int, found: Found) -> bytes:
    changes = [
        pb.Change(kind=one.kind, key=one.key, value=one.value, version=_version(one.version)) for one in found.changes
    ]
    version = None if found.version is None else _version(found.version)
    word = pb.Answer(number=number, value=found.values, count=found.total, version=version, change=changes)
    return _framed(pb.ToWorker(answer=word))


def refusal(number: int, error: PalmError) -> bytes:
    """Encode the error response to a worker's request for a nested call or a store operation."""
    return _framed(pb.ToWorker(answer=pb.Answer(number=number, error=encode_error(error))))


def _version(version: tuple[int, int]) -> pb.Version:
    return pb.Version(epoch=version[0], number=version[1])


# -- decoding by the instance -----------------------------------------------------------------------------------------


def decode_messages(read: bytearray) -> list[Said]:
    """Remove the complete frames from the start of the buffer `read`, and return the decoded messages. Raises
    `BadFrame` if a frame is invalid.
    """
    return [_decoded(body) for body in _bodies(read)]


def ended(read: bytearray, shared: bytes = b"") -> list[Outcome]:
    """Remove the complete result frames (`Ended` messages) from the start of the buffer `read`, and return the outcomes
    that they contain.

    `shared` holds any earlier results that the worker wrote to shared memory, as concatenated `Ended` messages without
    length prefixes.
    """
    try:
        # When protobuf parses concatenated messages, it concatenates their repeated fields.
        word = pb.Ended.FromString(shared + b"".join(_bodies(read)))
    except DecodeError as error:
        raise BadFrame("a worker process wrote an invalid outcome") from error
    # Slicing builds a list in one step, whereas `list(...)` goes item by item.
    outcomes: list[Outcome] = word.payload[:]  # type: ignore[assignment]  # a fresh list
    kinds = word.outcome[:]
    if len(outcomes) != len(kinds):
        raise BadFrame(f"a worker process wrote {len(outcomes)} payloads and {len(kinds)} outcomes")
    if any(kinds):
        return [_outcome(*one) for one in zip(kinds, word.payload, strict=True)]
    return outcomes


def _bodies(read: bytearray) -> list[bytes]:
    bodies: list[bytes] = []
    data, begin = bytes(read), PREFIX
    while begin <= len(data):
        end = begin + _length(data, begin - PREFIX)[0]
        if end > len(data):
            break
        bodies.append(data[begin:end])
        begin = end + PREFIX
    del read[: begin - PREFIX]
    return bodies


_length = Struct(">I").unpack_from


def _decoded(body: bytes) -> Said:
    try:
        word = pb.FromWorker.FromString(body)
    except DecodeError as error:
        raise BadFrame("a worker process sent an invalid message") from error
    match word.WhichOneof("word"):
        case "ring":
            return Ring(word.ring.over, word.ring.took_ns, word.ring.more)
        case "native":
            return Native(word.native)
        case "ready":
            return WorkerReady(word.ready.shares, word.ready.cancellable)
        case "offers":
            return _offers(word.offers)
        case "failed":
            return Failed(word.failed.why)
        case "logged":
            line = word.logged
            job = f"{line.client}/{line.job}" if line.client else ""
            return Logged(line.level, line.text, job, line.sequence, line.trace.hex(), line.mark)
        case "ask":
            return _ask(word.ask)
        case "yielded":
            one = word.yielded
            return Yielded(MessageRef(one.message.work, one.message.index), one.index, one.result)
        case "finished":
            return Finished(word.finished.work, ended(bytearray(), word.finished.ended), word.finished.took_ns)
    raise BadFrame("a worker process sent a message that this release does not know")


def _ask(ask: pb.Ask) -> FunctionRequest:
    try:
        op = RequestKind(ask.op)
    except ValueError as error:
        raise BadFrame("a worker process requested an operation that this release does not know") from error
    return FunctionRequest(
        ask.number,
        op,
        ask.key,
        ask.value,
        ask.session,
        ask.timeout_us / 1e6 or None,
        (ask.after.epoch, ask.after.number),
        MessageRef(ask.message.work, ask.message.index) if ask.HasField("message") else None,
        ask.expected if ask.HasField("expected") else None,
        ask.ttl_ms / 1e3 or None,
        ask.session_ttl_ms / 1e3 or None,
        dict(zip(ask.header[::2], ask.header[1::2], strict=False)) or None,
    )


def _outcome(kind: int, payload: bytes) -> Outcome:
    match kind:
        case pb.RESULT:
            return payload
        case pb.NONE:
            return None
        case pb.EXPIRED:
            return Expired()
        case pb.NATIVE:
            return Native(payload)
    try:
        if kind == pb.SEVERAL:
            many = pb.Results.FromString(payload)
            named = list(zip(many.output, many.result, strict=True)) if many.output else list(many.result)
            return CallResults(named)
        failure = pb.Failure.FromString(payload)
    except (DecodeError, ValueError) as error:
        raise BadFrame("a worker process sent an outcome that cannot be read") from error
    return Threw(failure.kind, failure.text, failure.traceback, failure.may_retry)


def _offers(word: pb.Offers) -> Offers:
    if word.version != VERSION:
        raise BadFrame(f"the worker process uses protocol version {word.version}, but this release uses {VERSION}")
    functions = tuple(
        Function(
            one.name,
            one.retries,
            one.backoff_us / 1e6 or None,
            one.timeout_us / 1e6 or None,
            one.at_most_once,
            one.concurrency or None,
            one.batch or None,
            tuple(one.callers.name) if one.HasField("callers") else None,
            one.shares_process,
            one.optional_result,
        )
        for one in word.function
    )
    attributes: dict[str, object] = {
        "partial": word.partial,
        "part_deadline": word.part_deadline_us / 1e6,
        "join": word.join,
        "consume": word.consume,
        "every": word.every,
        "outputs": {one.function: tuple(one.name) for one in word.outputs},
        "max_payload_bytes": word.max_payload_bytes,
    }
    said = {name: value for name, value in attributes.items() if value}
    return Offers(word.kind or "RegisteredServer", word.name, functions, said)


# -- the Python worker's side -----------------------------------------------------------------------------------------


def said(word: Offers | WorkerReady | Ring | Failed | Native) -> bytes:
    match word:
        case Offers():
            return _framed(pb.FromWorker(offers=pb.Offers(version=VERSION)))
        case WorkerReady():
            return _framed(pb.FromWorker(ready=pb.Ready()))
        case Ring(over, took_ns, more):
            return _framed(pb.FromWorker(ring=pb.Ring(over=over, took_ns=took_ns, more=more)))
        case Failed(why):
            return _framed(pb.FromWorker(failed=pb.Failed(why=why)))
        case Native(data):
            return _framed(pb.FromWorker(native=data))


def encode_outcomes(outcomes: Sequence[bytes | None | Native]) -> bytes:
    """Encode the outcomes of one call, which may cover several messages."""
    [*_, last] = outcomes
    if type(last) is bytes and len(outcomes) == 1:
        return _before(len(last)) + last + _RESULT
    kinds = [pb.RESULT if type(one) is bytes else pb.NONE if one is None else pb.NATIVE for one in outcomes]
    payloads = [one if isinstance(one, bytes) else b"" if one is None else one.data for one in outcomes]
    return _framed(pb.Ended(payload=payloads, outcome=kinds))


_RESULT = pb.Ended(outcome=[pb.RESULT]).SerializeToString()


@lru_cache
def _before(size: int) -> bytes:
    """Return the length prefix and protobuf field header that precede a single result of `size` bytes.

    The return value is cached, because looking it up is faster than building it.
    """
    field = b"\x0a" + varint(size)
    return (len(field) + size + len(_RESULT)).to_bytes(PREFIX, "big") + field


def orders(read: Iterator[bytes]) -> Iterator[tuple[str, list[bytes], bytes] | None]:
    """In a Python worker process, decode the messages from the parent instance.

    Yields a `(function, payloads, data)` tuple for each message, where `data` is opaque data for Python workers, and
    yields None when the worker is told to exit. The first tuple carries only the initialization data that was passed to
    `encode_init()`.
    """
    for body in read:
        word = pb.ToWorker.FromString(body)
        match word.WhichOneof("word"):
            case "birth":
                yield "", [], word.birth.native
            case "work":
                yield word.work.function, list(word.work.payload), word.work.native
            case _:
                yield None


def _framed(word: pb.ToWorker | pb.FromWorker | pb.Ended) -> bytes:
    body = word.SerializeToString()
    return len(body).to_bytes(PREFIX, "big") + body
