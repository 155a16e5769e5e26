"""What an instance and a process that runs its functions tell each other, as bytes: see protos/worker.proto."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import IntEnum
from functools import lru_cache
from struct import Struct
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import DecodeError

from palm.core.delivery.parts import path_of
from palm.core.message import Header, Joined, PartFailed, Payload, Peer
from palm.errors import BadFrame, PalmError
from palm.wire import worker_pb2 as pb
from palm.wire.consecutive import packed_field, varint
from palm.wire.gateway import error_said

VERSION = 1
PREFIX = 4
"""Bytes that say how long a word is."""

GO = b"\1"
NO_MORE = b"\0"
"""What is read before each call, and after the last."""


class Function(NamedTuple):
    name: str
    retries: int
    backoff_s: float | None
    timeout_s: float | None
    at_most_once: bool
    concurrency: int | None
    batch: int | None
    callers: tuple[str, ...] | None


class Offers(NamedTuple):
    """What the program of a worker process serves."""

    kind: str
    name: str
    functions: tuple[Function, ...]
    attributes: Mapping[str, object] = {}
    """Of the class that it would be in Python; those that it says nothing of are left out."""


class WorkerReady(NamedTuple):
    """It can take work. `shares`: by memory, and not by the two FIFOs."""

    shares: bool = False


class Ring(NamedTuple):
    """There is something for `ended` to read, and the process is through with what it was given where it is `over`. Its
    calls since the last ring took so long. `more`: that is to be read until the next ring."""

    over: bool
    took_ns: int
    more: bool


class Failed(NamedTuple):
    why: str


class Native(NamedTuple):
    """What one Python tells another."""

    data: bytes


class RequestKind(IntEnum):
    """What a function asks for."""

    CALL = pb.CALL
    GET = pb.GET
    SET = pb.SET
    APPEND = pb.APPEND
    DELETE = pb.DELETE
    LIST = pb.LIST
    DROP = pb.DROP
    NOW = pb.NOW
    CHANGES = pb.CHANGES


class FunctionRequest(NamedTuple):
    """Of another server, or of the store. `left_s`: until the deadline of the message at hand."""

    number: int
    op: RequestKind
    key: str
    value: bytes
    session: str
    timeout_s: float | None
    left_s: float | None
    trace: bytes
    after: tuple[int, int]
    """Epoch and number of a version of the store."""


class StoreChange(Protocol):
    """As `palm.client.store.Change`."""

    @property
    def kind(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes: ...
    @property
    def version(self) -> tuple[int, int]: ...


class Found(NamedTuple):
    """What a function has asked for."""

    values: Sequence[bytes] = ()
    total: int = 0
    version: tuple[int, int] | None = None
    changes: Sequence[StoreChange] = ()


class Logged(NamedTuple):
    """A line of a function's, with its message; `job` is empty where it had none. `mark` names the place in its
    code, where it has a name."""

    level: int
    text: str
    job: str
    sequence: int
    trace: str
    mark: str


Own = Native | FunctionRequest | Logged
"""What only the processes of some languages say."""

Said = Offers | WorkerReady | Ring | Failed | Own


class CallResults(NamedTuple):
    """The results of one call, each alone or with the name of its branch."""

    results: list[Any]


class Threw(NamedTuple):
    kind: str
    text: str
    traceback: str
    may_retry: bool


class Expired(NamedTuple):
    """The deadline had passed before the call."""


Outcome = bytes | None | CallResults | Threw | Expired | Native


class Asked(Protocol):
    """Messages that a function is called for, as `palm.ports.child.ChildMessages` has them."""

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
    def left(self) -> int | None: ...


# -- the instance speaks -----------------------------------------------------------------------------------------------


def birth(server: str, instance: Peer, max_payload_bytes: int, native: bytes = b"", db: str = "") -> bytes:
    word = pb.Birth(server=server, instance=instance, max_payload_bytes=max_payload_bytes, native=native, db=db)
    return _framed(pb.ToWorker(birth=word))


def work(function: str, messages: Sequence[Asked], sizes: Sequence[int] | None) -> bytes:
    """`sizes`: for how many of them each call is; None: one."""
    joined = not isinstance(messages[0].payloads[0], bytes)
    word = pb.Work(function=function, joined=joined, size=sizes)
    sequences = messages[0].sequences
    # One field, not several in a row: the library for Java takes the last one for all.
    consecutive = packed_field(_SEQUENCE, sequences) if len(messages) == 1 and isinstance(sequences, range) else b""
    has_left = any(one.left is not None for one in messages)
    has_attempts = any(one.attempts is not None for one in messages)
    has_tries = any(one.tries != 1 for one in messages)
    has_places = any(one.header.parts for one in messages)
    for one in messages:
        header, job, count = one.header, one.header.job, len(one.sequences)
        payloads: Any = one.payloads
        word.payload.extend(map(_joined, payloads) if joined else payloads)
        word.job.add(
            client=job.client, number=job.number, trace=header.trace, session=header.session, stage=header.stage
        )
        word.job_count.append(count)
        if not consecutive:
            word.sequence.extend(one.sequences)
        if has_left:
            word.left_us.extend([0 if one.left is None else max(one.left, 0) // 1000 + 1] * count)
        if has_attempts:
            word.attempt.extend(one.attempts or [1] * count)
        if has_tries:
            word.tries.extend([one.tries] * count)
        if has_places:
            word.place.extend(pb.Place(part=[step.place for step in path_of(one)]) for one in one.sequences)
    # To put it into a ToWorker would copy each payload.
    body = word.SerializeToString()
    size = len(body) + len(consecutive)
    before = _WORK + varint(size)
    return b"".join(((len(before) + size).to_bytes(PREFIX, "big"), before, body, consecutive))


_SEQUENCE = pb.Work.SEQUENCE_FIELD_NUMBER
_WORK = varint(pb.ToWorker.WORK_FIELD_NUMBER << 3 | 2)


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


def answer(number: int, found: Found) -> bytes:
    changes = [
        pb.Change(kind=one.kind, key=one.key, value=one.value, version=_version(one.version)) for one in found.changes
    ]
    version = None if found.version is None else _version(found.version)
    word = pb.Answer(number=number, value=found.values, count=found.total, version=version, change=changes)
    return _framed(pb.ToWorker(answer=word))


def refusal(number: int, error: PalmError) -> bytes:
    """The answer to what cannot be had."""
    return _framed(pb.ToWorker(answer=pb.Answer(number=number, error=error_said(error))))


def _version(version: tuple[int, int]) -> pb.Version:
    return pb.Version(epoch=version[0], number=version[1])


# -- the instance listens ----------------------------------------------------------------------------------------------


def heard(read: bytearray) -> list[Said]:
    """The whole words at the beginning of `read`, which are taken away. Raises BadFrame for what is none."""
    return [_decoded(body) for body in _bodies(read)]


def ended(read: bytearray, shared: bytes = b"") -> list[Outcome]:
    """What became of the next messages; the same of what the process wrote. `shared`: what is before that, without
    lengths."""
    try:
        # That puts the columns of one behind those of another.
        word = pb.Ended.FromString(shared + b"".join(_bodies(read)))
    except DecodeError as error:
        raise BadFrame("a worker process wrote what is no outcome") from error
    # Slices are lists at once; `list(...)` would take item by item.
    outcomes: list[Outcome] = word.payload[:]  # type: ignore[assignment]  # nobody else has it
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
        raise BadFrame("a worker process sent what is no word of its protocol") from error
    match word.WhichOneof("word"):
        case "ring":
            return Ring(word.ring.over, word.ring.took_ns, word.ring.more)
        case "native":
            return Native(word.native)
        case "ready":
            return WorkerReady(word.ready.shares)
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
    raise BadFrame("a worker process sent a word that this release does not know")


def _ask(ask: pb.Ask) -> FunctionRequest:
    try:
        op = RequestKind(ask.op)
    except ValueError as error:
        raise BadFrame("a worker process asked for what this release does not know") from error
    return FunctionRequest(
        ask.number,
        op,
        ask.key,
        ask.value,
        ask.session,
        ask.timeout_us / 1e6 or None,
        (ask.left_us - 1) / 1e6 if ask.left_us else None,
        ask.trace,
        (ask.after.epoch, ask.after.number),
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
        raise BadFrame(f"the worker process speaks version {word.version} of its protocol, and this release {VERSION}")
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


# -- a process in Python -----------------------------------------------------------------------------------------------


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


def told(outcomes: Sequence[bytes | None | Native]) -> bytes:
    """What became of one call, which may be for several messages."""
    [*_, last] = outcomes
    if type(last) is bytes and len(outcomes) == 1:
        return _before(len(last)) + last + _RESULT
    kinds = [pb.RESULT if type(one) is bytes else pb.NONE if one is None else pb.NATIVE for one in outcomes]
    payloads = [one if isinstance(one, bytes) else b"" if one is None else one.data for one in outcomes]
    return _framed(pb.Ended(payload=payloads, outcome=kinds))


_RESULT = pb.Ended(outcome=[pb.RESULT]).SerializeToString()


@lru_cache
def _before(size: int) -> bytes:
    """What stands before a result of that size, with `_RESULT` behind it. To have it made costs more than a call."""
    field = b"\x0a" + varint(size)
    return (len(field) + size + len(_RESULT)).to_bytes(PREFIX, "big") + field


def orders(read: Iterator[bytes]) -> Iterator[tuple[str, list[bytes], bytes] | None]:
    """What the instance says: payloads and what belongs to them for a function, and at last None. At first it is what
    `birth` was given."""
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
