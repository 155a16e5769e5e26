"""Serializes the messages between an instance and a worker process that runs its functions (protos/worker.proto)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import chain
from struct import Struct
from typing import Any

from google.protobuf.message import DecodeError

from palm import errors
from palm.core.delivery.parts import MAX_PARTS, path_of, sequences_of
from palm.core.message import Batch, Header, Joined, PartFailed, Peer
from palm.core.release import old_peer_refusal
from palm.errors import BadFrame, PalmError
from palm.wire import gateway_pb2
from palm.wire import worker_pb2 as pb
from palm.wire.consecutive import packed_field, varint
from palm.wire.gateway import encode_error
from palm.wire.metadata import MAX_PROGRESS_BYTES, Metadata, metadata_of
from palm.wire.parsing import parse
from palm.wire.worker_messages import (
    CallResults,
    Expired,
    Finished,
    FunctionDescription,
    FunctionRequest,
    Logged,
    MessageRef,
    Native,
    NestedError,
    Outcome,
    OutcomesReady,
    Progress,
    RequestKind,
    RequestResult,
    ServerDescription,
    StartFailure,
    Threw,
    WorkerMessage,
    WorkerReady,
    Yielded,
)

VERSION = 1
REVISION = 2
"""The revision of the worker protocol. A worker process refuses to start with an instance whose revision is too low."""
_JAVA_ERROR_PREFIX = "io.palm.PalmException$"
PREFIX_BYTES = 4
"""The size in bytes of a frame's length prefix."""

GO = b"\1"
NO_MORE = b"\0"
"""The one-byte commands that a worker process reads between function calls. `GO` permits the next call, and `NO_MORE`
ends the current batch of calls.
"""


# -- encoding by the instance -----------------------------------------------------------------------------------------


def encode_init(
    server: str,
    instance: Peer,
    max_payload_bytes: int,
    native: bytes = b"",
    db: str = "",
    max_results_bytes: int = 0,
    progress_pause_s: float = 0,
) -> bytes:
    message = pb.Birth(server=server, instance=instance, max_payload_bytes=max_payload_bytes, native=native, db=db)
    message.revision = REVISION
    message.max_results = MAX_PARTS
    message.max_results_bytes = max_results_bytes
    message.progress_pause_us = int(progress_pause_s * 1e6)
    return _framed(pb.ToWorker(birth=message))


def encode_work(
    function: str, batches: Sequence[Batch], sizes: Sequence[int] | None, number: int = 0, concurrent: bool = False
) -> bytes:
    """Encode batches of messages for a worker process to run `function` on.

    `sizes` gives the number of messages to pass to each call of the function, or is None for one message per call.
    """
    is_joined = not isinstance(batches[0].payloads[0], bytes)
    message = pb.Work(function=function, joined=is_joined, size=sizes, number=number, concurrent=concurrent)
    # A range is faster to encode by hand. Only one may be, because the Java library reads only the last packed field.
    encoded_sequences = b""
    if len(batches) == 1 and isinstance(batches[0].sequences, range):
        encoded_sequences = packed_field(_SEQUENCE, batches[0].sequences)
    # An optional column is either empty, or has an entry for every message of every batch.
    has_deadlines = any(batch.remaining is not None for batch in batches)
    has_attempts = any(batch.attempts is not None for batch in batches)
    has_tries = any(batch.tries for batch in batches)
    has_parts = any(batch.header.parts for batch in batches)
    for batch in batches:
        count = len(batch.sequences)
        payloads: Any = batch.payloads
        if is_joined:
            payloads = map(_encode_joined, payloads)
        message.payload.extend(payloads)
        if batch.metadata:  # a message with its own metadata is a job to the worker
            for index in range(count):
                message.job.append(_job_message(batch.header, metadata_of(batch, index)))
                message.job_count.append(1)
        else:
            message.job.append(_job_message(batch.header, metadata_of(batch, 0)))
            message.job_count.append(count)
        if not encoded_sequences:
            message.sequence.extend(sequences_of(batch.sequences))
        if has_deadlines:
            left_us = 0  # no deadline, so any real value is sent as one more
            if batch.remaining is not None:
                left_us = max(batch.remaining, 0) // 1000 + 1
            message.left_us.extend([left_us] * count)
        if has_attempts:
            message.attempt.extend(batch.attempts or [1] * count)
        if has_tries:
            message.tries.extend([batch.tries + 1] * count)
        if has_parts:
            message.place.extend(pb.Place(part=[step.position for step in path_of(id)]) for id in batch.sequences)
    # Add the ToWorker tag by hand, because nesting the message would copy every payload.
    body = message.SerializeToString()
    work_bytes = len(body) + len(encoded_sequences)
    tag = _WORK + varint(work_bytes)
    prefix = (len(tag) + work_bytes).to_bytes(PREFIX_BYTES, "big")
    return b"".join((prefix, tag, body, encoded_sequences))


_STAGE_BYTES = 7
"""`Job.task` is the stage in this many bytes, followed by the fence. A worker returns it unread with its progress."""

_SEQUENCE = pb.Work.SEQUENCE_FIELD_NUMBER
_WORK = varint(pb.ToWorker.WORK_FIELD_NUMBER << 3 | 2)


def _job_message(header: Header, metadata: Metadata) -> pb.Job:
    stage = header.stage + metadata.first_stage  # in the whole route of a task that was sent from its middle
    return pb.Job(
        client=header.job.client,
        number=header.job.number,
        trace=metadata.trace,
        session=header.session,
        stage=header.stage,
        stream=header.early,
        header=list(chain.from_iterable(metadata.headers.items())),
        caller=header.caller,
        id=metadata.id,
        id_offset=metadata.id_offset,
        task=metadata.fence and stage.to_bytes(_STAGE_BYTES) + metadata.fence,
        progress=metadata.progress.rstrip() if metadata.progress_stage == stage else None,
        overtime_s=header.overtime_s,
    )


def _encode_joined(results: Joined) -> bytes:
    return pb.Joined(part=map(_part_message, results)).SerializeToString()


def _part_message(part: bytes | None | PartFailed) -> pb.Part:
    if isinstance(part, PartFailed):
        return pb.Part(failed=pb.PartFailed(part=part.part, reason=part.reason, kind=part.kind, text=part.text))
    return pb.Part(result=part)


def encode_native_work(function: str, payloads: Sequence[bytes], native: bytes, concurrent_number: int = 0) -> bytes:
    """Encode calls for a Python worker process. `concurrent_number` is 0 unless the call is concurrent."""
    return _framed(
        pb.ToWorker(work=pb.Work(function=function, payload=payloads, native=native, number=concurrent_number))
    )


def encode_end() -> bytes:
    return _framed(pb.ToWorker(end=pb.End()))


def encode_cancel(work: int, *, interrupt: bool) -> bytes:
    return _framed(pb.ToWorker(cancel=pb.Cancel(work=work, interrupt=interrupt)))


def encode_stop_request(work: int) -> bytes:
    return _framed(pb.ToWorker(cancel=pb.Cancel(requested_work=work)))


def encode_answer(number: int, result: RequestResult) -> bytes:
    changes = [
        pb.Change(kind=change.kind, key=change.key, value=change.value, version=_version(change.version))
        for change in result.changes
    ]
    version = None
    if result.version is not None:
        version = _version(result.version)
    message = pb.Answer(number=number, value=result.values, count=result.total, version=version, change=changes)
    return _framed(pb.ToWorker(answer=message))


def encode_refusal(number: int, error: PalmError) -> bytes:
    """Encode the error response to a worker's request for a nested call or a store operation."""
    return _framed(pb.ToWorker(answer=pb.Answer(number=number, error=encode_error(error))))


def _version(version: tuple[int, int]) -> pb.Version:
    epoch, number = version
    return pb.Version(epoch=epoch, number=number)


# -- decoding by the instance -----------------------------------------------------------------------------------------


def decode_messages(buffer: bytearray) -> list[WorkerMessage]:
    """Remove the complete frames from the start of the buffer `buffer`, and return the decoded messages. Raises
    `BadFrame` if a frame is invalid.
    """
    return [_decode_message(body) for body in _pop_frames(buffer)]


def decode_outcomes(buffer: bytearray, shared: bytes = b"") -> list[Outcome]:
    """Remove the complete result frames (`Ended` messages) from the start of the buffer `buffer`, and return the
    outcomes that they contain.

    `shared` holds any results that the worker wrote to shared memory before it sent these frames. The results in
    `shared` are concatenated `Ended` messages without length prefixes.
    """
    # When protobuf parses concatenated messages, it concatenates their repeated fields.
    message = parse(pb.Ended, shared + b"".join(_pop_frames(buffer)), "a worker process wrote an invalid outcome")
    # Slicing builds a list in one step, whereas `list(...)` goes item by item.
    outcomes: list[Outcome] = message.payload[:]  # type: ignore[assignment]  # a fresh list
    kinds = message.outcome[:]
    if len(outcomes) != len(kinds):
        raise BadFrame(f"a worker process wrote {len(outcomes)} payloads and {len(kinds)} outcomes")
    if any(kinds):  # `pb.RESULT` is zero, and a result is its payload
        return list(map(_decode_outcome, kinds, message.payload))
    return outcomes


def _pop_frames(buffer: bytearray) -> list[bytes]:
    bodies: list[bytes] = []
    data = bytes(buffer)
    frame_start = 0
    while frame_start + PREFIX_BYTES <= len(data):
        (body_bytes,) = _unpack_length(data, frame_start)
        body_start = frame_start + PREFIX_BYTES
        frame_end = body_start + body_bytes
        if frame_end > len(data):  # the rest of this frame has not arrived
            break
        bodies.append(data[body_start:frame_end])
        frame_start = frame_end
    del buffer[:frame_start]
    return bodies


_unpack_length = Struct(">I").unpack_from


def _decode_message(body: bytes) -> WorkerMessage:
    message = parse(pb.FromWorker, body, "a worker process sent an invalid message")
    match message.WhichOneof("word"):
        case "ring":
            return OutcomesReady(message.ring.over, message.ring.took_ns, message.ring.more)
        case "native":
            return Native(message.native)
        case "ready":
            return WorkerReady(message.ready.shares, message.ready.cancellable)
        case "offers":
            return _decode_description(message.offers)
        case "failed":
            return StartFailure(message.failed.why)
        case "logged":
            line = message.logged
            job = f"{line.client}/{line.job}" if line.client else ""
            return Logged(line.level, line.text, job, line.sequence, line.trace.hex(), line.mark)
        case "ask":
            return _decode_request(message.ask)
        case "yielded":
            yielded = message.yielded
            source = MessageRef(yielded.message.work, yielded.message.index)
            if yielded.HasField("output"):
                return Yielded(source, yielded.index, (yielded.output, yielded.result))
            return Yielded(source, yielded.index, yielded.result)
        case "progress" if len(message.progress.value) <= MAX_PROGRESS_BYTES:
            return _decode_progress(message.progress)
        case "finished":
            finished = message.finished
            return Finished(finished.work, decode_outcomes(bytearray(), finished.ended), finished.took_ns)
    raise BadFrame("a worker process sent a message that this release does not know")


def _decode_progress(progress: pb.Progress) -> Progress:
    stage, fence = int.from_bytes(progress.task[:_STAGE_BYTES]), progress.task[_STAGE_BYTES:]
    source = MessageRef(progress.message.work, progress.message.index) if progress.HasField("message") else None
    return Progress(fence, stage, progress.value, source, progress.is_read)


def _decode_request(request: pb.Ask) -> FunctionRequest:
    try:
        op = RequestKind(request.op)
    except ValueError as error:
        raise BadFrame("a worker process requested an operation that this release does not know") from error
    message = None
    if request.HasField("message"):
        message = MessageRef(request.message.work, request.message.index)
    header_names = request.header[::2]
    header_values = request.header[1::2]
    # A time of zero is unset. `expected` and `affinity` can be set and empty.
    return FunctionRequest(
        request.number,
        op,
        request.key,
        request.value,
        request.session,
        request.timeout_us / 1e6 or None,
        (request.after.epoch, request.after.number),
        message,
        request.expected if request.HasField("expected") else None,
        request.ttl_ms / 1e3 or None,
        request.session_ttl_ms / 1e3 or None,
        dict(zip(header_names, header_values, strict=False)) or None,
        request.affinity if request.HasField("affinity") else None,
    )


def _decode_outcome(kind: int, payload: bytes) -> Outcome:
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
            results = pb.Results.FromString(payload)
            if results.output:
                return CallResults(list(zip(results.output, results.result, strict=True)))
            return CallResults(list(results.result))
        failure = pb.Failure.FromString(payload)
        nested = _decode_nested_error(failure)
    except (DecodeError, ValueError) as error:
        raise BadFrame("a worker process sent an outcome that cannot be read") from error
    delay_s = None
    if failure.HasField("retry_delay_us"):
        delay_s = min(failure.retry_delay_us / 1e6, errors.MAX_RETRY_DELAY_S)
    text = failure.text
    if failure.kind.startswith(_JAVA_ERROR_PREFIX) and not failure.error:  # the first sign of that library's age
        text = old_peer_refusal("the server's Java library")
        nested = NestedError(failure.kind.removeprefix(_JAVA_ERROR_PREFIX), definite=False)
    return Threw(
        failure.kind,
        text,
        failure.traceback,
        failure.may_retry,
        nested,
        delay_s,
        failure.status,
        failure.details,
        tuple(failure.base),
        failure.needs_rerun,
    )


def _decode_nested_error(failure: pb.Failure) -> NestedError | None:
    if failure.error:
        error = gateway_pb2.Error.FromString(failure.error)
        return NestedError(error.name, error.definite, error.cause, error.retry_after_us / 1e6, failure.wraps_error)
    if failure.status:  # the user's class may have the name of a PALM error
        return None
    # A program may report only the exception's type. It must not seem certain that a nested call had no effect.
    known = getattr(errors, failure.kind, None)
    if isinstance(known, type) and issubclass(known, PalmError):  # the user's class may have this name
        return NestedError(failure.kind, known.definite, is_wrapped=True)
    return None


def _decode_description(message: pb.Offers) -> ServerDescription:
    if message.version != VERSION:
        raise BadFrame(f"the worker process uses protocol version {message.version}, but this release uses {VERSION}")
    functions = tuple(
        FunctionDescription(
            function.name,
            function.retries,
            function.backoff_us / 1e6 or None,
            function.timeout_us / 1e6 or None,
            function.at_most_once,
            function.concurrency or None,
            function.batch or None,
            tuple(function.callers.name) if function.HasField("callers") else None,
            function.shares_process,
            function.optional_result,
            function.max_backoff_us / 1e6 or None,
            function.rate or None,
            function.cancellable if function.HasField("cancellable") else None,
        )
        for function in message.function
    )
    attributes: dict[str, object] = {
        "partial": message.partial,
        "part_deadline": message.part_deadline_us / 1e6,
        "join": message.join,
        "consume": message.consume,
        "every": message.every,
        "outputs": {outputs.function: tuple(outputs.name) for outputs in message.outputs},
        "max_payload_bytes": message.max_payload_bytes,
    }
    # Protobuf cannot tell an unset field from an empty one, so both leave the server's default.
    specified = {name: value for name, value in attributes.items() if value}
    return ServerDescription(message.kind or "RegisteredServer", message.name, functions, specified)


# -- the Python worker's side -----------------------------------------------------------------------------------------


def encode_message(message: ServerDescription | WorkerReady | OutcomesReady | StartFailure | Native) -> bytes:
    match message:
        case ServerDescription():
            return _framed(pb.FromWorker(offers=pb.Offers(version=VERSION)))
        case WorkerReady():
            return _framed(pb.FromWorker(ready=pb.Ready()))
        case OutcomesReady(is_done, took_ns, keep_reading):
            return _framed(pb.FromWorker(ring=pb.Ring(over=is_done, took_ns=took_ns, more=keep_reading)))
        case StartFailure(reason):
            return _framed(pb.FromWorker(failed=pb.Failed(why=reason)))
        case Native(data):
            return _framed(pb.FromWorker(native=data))


def encode_finished(work: int, outcomes: Sequence[bytes | None | Native], took_ns: int) -> bytes:
    """Encode the end of a concurrent call."""
    ended = encode_outcomes(outcomes)[PREFIX_BYTES:]
    return _framed(pb.FromWorker(finished=pb.Finished(work=work, ended=ended, took_ns=took_ns)))


def encode_outcomes(outcomes: Sequence[bytes | None | Native]) -> bytes:
    """Encode the outcomes of one call, which may cover several messages."""
    first = outcomes[0]
    if type(first) is bytes and len(outcomes) == 1:  # the usual case is encoded by hand, which is faster
        return _result_prefix(len(first)) + first + _RESULT
    # Start with the usual outcome, a result, and then correct the others.
    kinds = [pb.RESULT] * len(outcomes)
    payloads: list[Any] = list(outcomes)
    for index, outcome in enumerate(outcomes):
        if outcome is None:
            kinds[index] = pb.NONE
            payloads[index] = b""
        elif type(outcome) is Native:
            kinds[index] = pb.NATIVE
            payloads[index] = outcome.data
    return _framed(pb.Ended(payload=payloads, outcome=kinds))


_RESULT = pb.Ended(outcome=[pb.RESULT]).SerializeToString()


@lru_cache
def _result_prefix(size: int) -> bytes:
    """Return the length prefix and protobuf field header that precede a single result of `size` bytes.

    The return value is cached, because looking it up is faster than building it.
    """
    field = b"\x0a" + varint(size)
    return (len(field) + size + len(_RESULT)).to_bytes(PREFIX_BYTES, "big") + field


def decode_commands(buffer: Iterator[bytes]) -> Iterator[tuple[int, str, list[bytes], bytes] | None]:
    """In a Python worker process, decode the messages from the parent instance.

    Yields a `(number, function, payloads, data)` tuple for each message, or None when the worker is told to exit.
    `number` is 0 unless the message is a concurrent call. `data` holds opaque bytes that only Python workers interpret.
    The first tuple carries only the initialization data that was passed to `encode_init()`.
    """
    for body in buffer:
        message = pb.ToWorker.FromString(body)
        match message.WhichOneof("word"):
            case "birth":
                yield 0, "", [], message.birth.native
            case "work":
                yield message.work.number, message.work.function, list(message.work.payload), message.work.native
            case _:
                yield None


def _framed(message: pb.ToWorker | pb.FromWorker | pb.Ended) -> bytes:
    body = message.SerializeToString()
    return len(body).to_bytes(PREFIX_BYTES, "big") + body
