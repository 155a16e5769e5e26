"""The messages that a server instance and a worker process exchange, as Python values.

`palm.wire.worker` encodes and decodes these messages, and protos/worker.proto describes the protocol.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple, Protocol

from palm.wire import worker_pb2 as pb


class FunctionDescription(NamedTuple):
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
    max_backoff_s: float | None = None
    rate: str | None = None
    cancellable: bool | None = None


class ServerDescription(NamedTuple):
    """A worker program's description of the server that it implements: its kind, name, functions and attributes."""

    kind: str
    name: str
    functions: tuple[FunctionDescription, ...]
    attributes: Mapping[str, object] = {}
    """The settings of the server that the worker implements. Each setting is named after the corresponding class
    attribute of a Python server. Settings that the worker did not specify are omitted.
    """


class WorkerReady(NamedTuple):
    """A worker process's announcement that it is ready for work. `uses_shared_memory` is true if the worker
    communicates through shared memory instead of named pipes.
    """

    uses_shared_memory: bool = False
    is_cancellable: bool = False


class OutcomesReady(NamedTuple):
    """A notification that a worker process has written results. The parent server instance can now read the results and
    decode them with `decode_outcomes()`.

    `is_done` is true if the worker has finished all the work that it was given. `took_ns` is the time that the worker
    has spent in function calls since its last notification. `keep_reading` is true if the instance must keep reading
    results until the next notification.
    """

    is_done: bool
    took_ns: int
    keep_reading: bool


class StartFailure(NamedTuple):
    reason: str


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
    """Identifies a message that was sent to a worker process, by the number of its batch (`work`) and its
    position in that batch. If `work` is 0, the reference does not point to any message.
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
    """The message that the user's function was processing when the function made this request. None if the worker
    process did not say which message that was.
    """
    expected: bytes | None = None
    ttl_s: float | None = None
    session_ttl_s: float | None = None
    headers: dict[str, str] | None = None
    affinity: str | None = None


class Yielded(NamedTuple):
    """A result that a function has yielded while it is still running. `result_index` is the index of this result among
    all the results for the same message.
    """

    message: MessageRef
    result_index: int
    result: bytes | tuple[str, bytes]
    """A payload, or a pair of an output name and a payload."""


class Finished(NamedTuple):
    """The outcomes of a function call that a worker process ran concurrently with other calls."""

    work: int
    outcomes: list[Outcome]
    took_ns: int


class StoreChange(Protocol):
    """One change to the key-value store. `palm.messaging.store.handles.Change` implements this interface."""

    @property
    def kind(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def value(self) -> bytes: ...
    @property
    def version(self) -> tuple[int, int]: ...


class RequestResult(NamedTuple):
    """The result of a `FunctionRequest`."""

    values: Sequence[bytes] = ()
    total: int = 0
    version: tuple[int, int] | None = None
    changes: Sequence[StoreChange] = ()


class Logged(NamedTuple):
    """A log record from a function in a worker process, with the ID of the message that the function was processing.

    `job` is empty if the function was not processing a message. If `mark` is not empty, the record is not a log line.
    Such a record reports that the worker has reached the fault injection point whose name is in `mark`.
    """

    level: int
    text: str
    job: str
    sequence: int
    trace: str
    mark: str


class Progress(NamedTuple):
    """A value that a task's function has set as its progress. See `palm.ports.child.ProgressCallback`."""

    fence: bytes
    stage: int
    value: bytes
    message: MessageRef | None = None
    is_read: bool = False
    """Whether the function has instead read its stored checkpoint, and so continues from there."""


AdapterMessage = Native | FunctionRequest | Logged | Yielded | Progress
"""The message types that only workers in certain programming languages send."""

WorkerMessage = ServerDescription | WorkerReady | OutcomesReady | StartFailure | Finished | AdapterMessage


class CallResults(NamedTuple):
    """The results of one function call. Each result is either a plain payload, or a pair of an output name and a
    payload.
    """

    results: list[Any]


BAD_PAYLOAD = "palm.BadPayload"
"""The error kind that a worker process reports when a payload does not match the function's argument type. In that case
the function was never called.
"""


class NestedError(NamedTuple):
    """The PALM error, such as that of a nested call, that made a function fail."""

    name: str
    definite: bool
    cause: str = ""
    retry_after_s: float = 0.0
    is_wrapped: bool = False
    """Whether the function raised an exception of its own, which has this error in its chain of causes."""


class Threw(NamedTuple):
    kind: str
    text: str
    traceback: str
    may_retry: bool
    nested: NestedError | None = None
    retry_delay_s: float | None = None
    status: int = 0
    """The status of an application error, or 0 for any other exception. Like `details`, it has not been checked."""
    details: str = ""
    bases: tuple[str, ...] = ()
    needs_rerun: bool = False


class Expired(NamedTuple):
    """The outcome of a function call that was skipped because its deadline had already passed."""


class Cancelled(NamedTuple):
    """The outcome of a function call that failed after it had been cancelled. Such a failure is treated as a result of
    the cancellation, and not as an error in the function.
    """


Outcome = bytes | None | CallResults | Threw | Expired | Cancelled | Native
