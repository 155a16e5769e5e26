from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESULT: _ClassVar[Outcome]
    FAILED: _ClassVar[Outcome]
    NONE: _ClassVar[Outcome]
    SEVERAL: _ClassVar[Outcome]
    EXPIRED: _ClassVar[Outcome]
    NATIVE: _ClassVar[Outcome]

class Op(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CALL: _ClassVar[Op]
    GET: _ClassVar[Op]
    SET: _ClassVar[Op]
    APPEND: _ClassVar[Op]
    DELETE: _ClassVar[Op]
    LIST: _ClassVar[Op]
    DROP: _ClassVar[Op]
    NOW: _ClassVar[Op]
    CHANGES: _ClassVar[Op]
    COMPARE_AND_SET: _ClassVar[Op]
    INCREMENT: _ClassVar[Op]
RESULT: Outcome
FAILED: Outcome
NONE: Outcome
SEVERAL: Outcome
EXPIRED: Outcome
NATIVE: Outcome
CALL: Op
GET: Op
SET: Op
APPEND: Op
DELETE: Op
LIST: Op
DROP: Op
NOW: Op
CHANGES: Op
COMPARE_AND_SET: Op
INCREMENT: Op

class FromWorker(_message.Message):
    __slots__ = ("offers", "ready", "ring", "failed", "native", "ask", "logged", "yielded", "finished", "progress")
    OFFERS_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    RING_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    NATIVE_FIELD_NUMBER: _ClassVar[int]
    ASK_FIELD_NUMBER: _ClassVar[int]
    LOGGED_FIELD_NUMBER: _ClassVar[int]
    YIELDED_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    offers: Offers
    ready: Ready
    ring: Ring
    failed: Failed
    native: bytes
    ask: Ask
    logged: Logged
    yielded: Yielded
    finished: Finished
    progress: Progress
    def __init__(self, offers: _Optional[_Union[Offers, _Mapping]] = ..., ready: _Optional[_Union[Ready, _Mapping]] = ..., ring: _Optional[_Union[Ring, _Mapping]] = ..., failed: _Optional[_Union[Failed, _Mapping]] = ..., native: _Optional[bytes] = ..., ask: _Optional[_Union[Ask, _Mapping]] = ..., logged: _Optional[_Union[Logged, _Mapping]] = ..., yielded: _Optional[_Union[Yielded, _Mapping]] = ..., finished: _Optional[_Union[Finished, _Mapping]] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ...) -> None: ...

class ToWorker(_message.Message):
    __slots__ = ("birth", "work", "end", "answer", "cancel")
    BIRTH_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    ANSWER_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    birth: Birth
    work: Work
    end: End
    answer: Answer
    cancel: Cancel
    def __init__(self, birth: _Optional[_Union[Birth, _Mapping]] = ..., work: _Optional[_Union[Work, _Mapping]] = ..., end: _Optional[_Union[End, _Mapping]] = ..., answer: _Optional[_Union[Answer, _Mapping]] = ..., cancel: _Optional[_Union[Cancel, _Mapping]] = ...) -> None: ...

class Offers(_message.Message):
    __slots__ = ("version", "kind", "name", "function", "partial", "part_deadline_us", "join", "consume", "every", "outputs", "max_payload_bytes")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    PART_DEADLINE_US_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    CONSUME_FIELD_NUMBER: _ClassVar[int]
    EVERY_FIELD_NUMBER: _ClassVar[int]
    OUTPUTS_FIELD_NUMBER: _ClassVar[int]
    MAX_PAYLOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    version: int
    kind: str
    name: str
    function: _containers.RepeatedCompositeFieldContainer[Function]
    partial: str
    part_deadline_us: int
    join: str
    consume: bool
    every: int
    outputs: _containers.RepeatedCompositeFieldContainer[Outputs]
    max_payload_bytes: int
    def __init__(self, version: _Optional[int] = ..., kind: _Optional[str] = ..., name: _Optional[str] = ..., function: _Optional[_Iterable[_Union[Function, _Mapping]]] = ..., partial: _Optional[str] = ..., part_deadline_us: _Optional[int] = ..., join: _Optional[str] = ..., consume: bool = ..., every: _Optional[int] = ..., outputs: _Optional[_Iterable[_Union[Outputs, _Mapping]]] = ..., max_payload_bytes: _Optional[int] = ...) -> None: ...

class Outputs(_message.Message):
    __slots__ = ("function", "name")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    function: str
    name: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, function: _Optional[str] = ..., name: _Optional[_Iterable[str]] = ...) -> None: ...

class Function(_message.Message):
    __slots__ = ("name", "retries", "backoff_us", "timeout_us", "at_most_once", "concurrency", "batch", "callers", "shares_process", "optional_result", "max_backoff_us", "rate", "cancellable")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    BACKOFF_US_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_US_FIELD_NUMBER: _ClassVar[int]
    AT_MOST_ONCE_FIELD_NUMBER: _ClassVar[int]
    CONCURRENCY_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    CALLERS_FIELD_NUMBER: _ClassVar[int]
    SHARES_PROCESS_FIELD_NUMBER: _ClassVar[int]
    OPTIONAL_RESULT_FIELD_NUMBER: _ClassVar[int]
    MAX_BACKOFF_US_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    CANCELLABLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    retries: int
    backoff_us: int
    timeout_us: int
    at_most_once: bool
    concurrency: int
    batch: int
    callers: Callers
    shares_process: bool
    optional_result: bool
    max_backoff_us: int
    rate: str
    cancellable: bool
    def __init__(self, name: _Optional[str] = ..., retries: _Optional[int] = ..., backoff_us: _Optional[int] = ..., timeout_us: _Optional[int] = ..., at_most_once: bool = ..., concurrency: _Optional[int] = ..., batch: _Optional[int] = ..., callers: _Optional[_Union[Callers, _Mapping]] = ..., shares_process: bool = ..., optional_result: bool = ..., max_backoff_us: _Optional[int] = ..., rate: _Optional[str] = ..., cancellable: bool = ...) -> None: ...

class Callers(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[_Iterable[str]] = ...) -> None: ...

class Birth(_message.Message):
    __slots__ = ("server", "instance", "max_payload_bytes", "native", "db", "revision", "max_results", "max_results_bytes", "progress_pause_us")
    SERVER_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    MAX_PAYLOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    NATIVE_FIELD_NUMBER: _ClassVar[int]
    DB_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    MAX_RESULTS_FIELD_NUMBER: _ClassVar[int]
    MAX_RESULTS_BYTES_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_PAUSE_US_FIELD_NUMBER: _ClassVar[int]
    server: str
    instance: str
    max_payload_bytes: int
    native: bytes
    db: str
    revision: int
    max_results: int
    max_results_bytes: int
    progress_pause_us: int
    def __init__(self, server: _Optional[str] = ..., instance: _Optional[str] = ..., max_payload_bytes: _Optional[int] = ..., native: _Optional[bytes] = ..., db: _Optional[str] = ..., revision: _Optional[int] = ..., max_results: _Optional[int] = ..., max_results_bytes: _Optional[int] = ..., progress_pause_us: _Optional[int] = ...) -> None: ...

class Ready(_message.Message):
    __slots__ = ("shares", "cancellable")
    SHARES_FIELD_NUMBER: _ClassVar[int]
    CANCELLABLE_FIELD_NUMBER: _ClassVar[int]
    shares: bool
    cancellable: bool
    def __init__(self, shares: bool = ..., cancellable: bool = ...) -> None: ...

class Cancel(_message.Message):
    __slots__ = ("work", "interrupt", "requested_work")
    WORK_FIELD_NUMBER: _ClassVar[int]
    INTERRUPT_FIELD_NUMBER: _ClassVar[int]
    REQUESTED_WORK_FIELD_NUMBER: _ClassVar[int]
    work: int
    interrupt: bool
    requested_work: int
    def __init__(self, work: _Optional[int] = ..., interrupt: bool = ..., requested_work: _Optional[int] = ...) -> None: ...

class MessageRef(_message.Message):
    __slots__ = ("work", "index")
    WORK_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    work: int
    index: int
    def __init__(self, work: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class Yielded(_message.Message):
    __slots__ = ("message", "index", "result", "output")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    message: MessageRef
    index: int
    result: bytes
    output: str
    def __init__(self, message: _Optional[_Union[MessageRef, _Mapping]] = ..., index: _Optional[int] = ..., result: _Optional[bytes] = ..., output: _Optional[str] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("task", "value", "message", "is_read")
    TASK_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    IS_READ_FIELD_NUMBER: _ClassVar[int]
    task: bytes
    value: bytes
    message: MessageRef
    is_read: bool
    def __init__(self, task: _Optional[bytes] = ..., value: _Optional[bytes] = ..., message: _Optional[_Union[MessageRef, _Mapping]] = ..., is_read: bool = ...) -> None: ...

class Finished(_message.Message):
    __slots__ = ("work", "ended", "took_ns")
    WORK_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    TOOK_NS_FIELD_NUMBER: _ClassVar[int]
    work: int
    ended: bytes
    took_ns: int
    def __init__(self, work: _Optional[int] = ..., ended: _Optional[bytes] = ..., took_ns: _Optional[int] = ...) -> None: ...

class End(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Work(_message.Message):
    __slots__ = ("function", "payload", "sequence", "job_count", "job", "left_us", "attempt", "native", "joined", "size", "tries", "place", "number", "concurrent")
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    JOB_COUNT_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    LEFT_US_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    NATIVE_FIELD_NUMBER: _ClassVar[int]
    JOINED_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    TRIES_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CONCURRENT_FIELD_NUMBER: _ClassVar[int]
    function: str
    payload: _containers.RepeatedScalarFieldContainer[bytes]
    sequence: _containers.RepeatedScalarFieldContainer[int]
    job_count: _containers.RepeatedScalarFieldContainer[int]
    job: _containers.RepeatedCompositeFieldContainer[Job]
    left_us: _containers.RepeatedScalarFieldContainer[int]
    attempt: _containers.RepeatedScalarFieldContainer[int]
    native: bytes
    joined: bool
    size: _containers.RepeatedScalarFieldContainer[int]
    tries: _containers.RepeatedScalarFieldContainer[int]
    place: _containers.RepeatedCompositeFieldContainer[Place]
    number: int
    concurrent: bool
    def __init__(self, function: _Optional[str] = ..., payload: _Optional[_Iterable[bytes]] = ..., sequence: _Optional[_Iterable[int]] = ..., job_count: _Optional[_Iterable[int]] = ..., job: _Optional[_Iterable[_Union[Job, _Mapping]]] = ..., left_us: _Optional[_Iterable[int]] = ..., attempt: _Optional[_Iterable[int]] = ..., native: _Optional[bytes] = ..., joined: bool = ..., size: _Optional[_Iterable[int]] = ..., tries: _Optional[_Iterable[int]] = ..., place: _Optional[_Iterable[_Union[Place, _Mapping]]] = ..., number: _Optional[int] = ..., concurrent: bool = ...) -> None: ...

class Place(_message.Message):
    __slots__ = ("part",)
    PART_FIELD_NUMBER: _ClassVar[int]
    part: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, part: _Optional[_Iterable[int]] = ...) -> None: ...

class Joined(_message.Message):
    __slots__ = ("part",)
    PART_FIELD_NUMBER: _ClassVar[int]
    part: _containers.RepeatedCompositeFieldContainer[Part]
    def __init__(self, part: _Optional[_Iterable[_Union[Part, _Mapping]]] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("result", "failed")
    RESULT_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    result: bytes
    failed: PartFailed
    def __init__(self, result: _Optional[bytes] = ..., failed: _Optional[_Union[PartFailed, _Mapping]] = ...) -> None: ...

class PartFailed(_message.Message):
    __slots__ = ("part", "reason", "kind", "text")
    PART_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    part: int
    reason: str
    kind: str
    text: str
    def __init__(self, part: _Optional[int] = ..., reason: _Optional[str] = ..., kind: _Optional[str] = ..., text: _Optional[str] = ...) -> None: ...

class Job(_message.Message):
    __slots__ = ("client", "number", "trace", "session", "stage", "stream", "header", "caller", "id", "id_offset", "task", "progress", "overtime_s")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ID_OFFSET_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    OVERTIME_S_FIELD_NUMBER: _ClassVar[int]
    client: str
    number: int
    trace: bytes
    session: str
    stage: int
    stream: bool
    header: _containers.RepeatedScalarFieldContainer[str]
    caller: str
    id: str
    id_offset: int
    task: bytes
    progress: bytes
    overtime_s: int
    def __init__(self, client: _Optional[str] = ..., number: _Optional[int] = ..., trace: _Optional[bytes] = ..., session: _Optional[str] = ..., stage: _Optional[int] = ..., stream: bool = ..., header: _Optional[_Iterable[str]] = ..., caller: _Optional[str] = ..., id: _Optional[str] = ..., id_offset: _Optional[int] = ..., task: _Optional[bytes] = ..., progress: _Optional[bytes] = ..., overtime_s: _Optional[int] = ...) -> None: ...

class Ring(_message.Message):
    __slots__ = ("over", "took_ns", "more")
    OVER_FIELD_NUMBER: _ClassVar[int]
    TOOK_NS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    over: bool
    took_ns: int
    more: bool
    def __init__(self, over: bool = ..., took_ns: _Optional[int] = ..., more: bool = ...) -> None: ...

class Ended(_message.Message):
    __slots__ = ("payload", "outcome")
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    payload: _containers.RepeatedScalarFieldContainer[bytes]
    outcome: _containers.RepeatedScalarFieldContainer[Outcome]
    def __init__(self, payload: _Optional[_Iterable[bytes]] = ..., outcome: _Optional[_Iterable[_Union[Outcome, str]]] = ...) -> None: ...

class Results(_message.Message):
    __slots__ = ("result", "output")
    RESULT_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    result: _containers.RepeatedScalarFieldContainer[bytes]
    output: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, result: _Optional[_Iterable[bytes]] = ..., output: _Optional[_Iterable[str]] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("kind", "text", "traceback", "may_retry", "error", "wraps_error", "retry_delay_us", "status", "details", "base", "needs_rerun")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    TRACEBACK_FIELD_NUMBER: _ClassVar[int]
    MAY_RETRY_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    WRAPS_ERROR_FIELD_NUMBER: _ClassVar[int]
    RETRY_DELAY_US_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_RERUN_FIELD_NUMBER: _ClassVar[int]
    kind: str
    text: str
    traceback: str
    may_retry: bool
    error: bytes
    wraps_error: bool
    retry_delay_us: int
    status: int
    details: str
    base: _containers.RepeatedScalarFieldContainer[str]
    needs_rerun: bool
    def __init__(self, kind: _Optional[str] = ..., text: _Optional[str] = ..., traceback: _Optional[str] = ..., may_retry: bool = ..., error: _Optional[bytes] = ..., wraps_error: bool = ..., retry_delay_us: _Optional[int] = ..., status: _Optional[int] = ..., details: _Optional[str] = ..., base: _Optional[_Iterable[str]] = ..., needs_rerun: bool = ...) -> None: ...

class Failed(_message.Message):
    __slots__ = ("why",)
    WHY_FIELD_NUMBER: _ClassVar[int]
    why: str
    def __init__(self, why: _Optional[str] = ...) -> None: ...

class Logged(_message.Message):
    __slots__ = ("level", "text", "client", "job", "sequence", "trace", "mark")
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    level: int
    text: str
    client: str
    job: int
    sequence: int
    trace: bytes
    mark: str
    def __init__(self, level: _Optional[int] = ..., text: _Optional[str] = ..., client: _Optional[str] = ..., job: _Optional[int] = ..., sequence: _Optional[int] = ..., trace: _Optional[bytes] = ..., mark: _Optional[str] = ...) -> None: ...

class Ask(_message.Message):
    __slots__ = ("number", "op", "key", "value", "session", "timeout_us", "after", "message", "expected", "ttl_ms", "session_ttl_ms", "header", "affinity")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    OP_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_US_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    SESSION_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    AFFINITY_FIELD_NUMBER: _ClassVar[int]
    number: int
    op: Op
    key: str
    value: bytes
    session: str
    timeout_us: int
    after: Version
    message: MessageRef
    expected: bytes
    ttl_ms: int
    session_ttl_ms: int
    header: _containers.RepeatedScalarFieldContainer[str]
    affinity: str
    def __init__(self, number: _Optional[int] = ..., op: _Optional[_Union[Op, str]] = ..., key: _Optional[str] = ..., value: _Optional[bytes] = ..., session: _Optional[str] = ..., timeout_us: _Optional[int] = ..., after: _Optional[_Union[Version, _Mapping]] = ..., message: _Optional[_Union[MessageRef, _Mapping]] = ..., expected: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., session_ttl_ms: _Optional[int] = ..., header: _Optional[_Iterable[str]] = ..., affinity: _Optional[str] = ...) -> None: ...

class Version(_message.Message):
    __slots__ = ("epoch", "number")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    number: int
    def __init__(self, epoch: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("number", "value", "count", "error", "version", "change")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    number: int
    value: _containers.RepeatedScalarFieldContainer[bytes]
    count: int
    error: bytes
    version: Version
    change: _containers.RepeatedCompositeFieldContainer[Change]
    def __init__(self, number: _Optional[int] = ..., value: _Optional[_Iterable[bytes]] = ..., count: _Optional[int] = ..., error: _Optional[bytes] = ..., version: _Optional[_Union[Version, _Mapping]] = ..., change: _Optional[_Iterable[_Union[Change, _Mapping]]] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("kind", "key", "value", "version")
    KIND_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    kind: str
    key: str
    value: bytes
    version: Version
    def __init__(self, kind: _Optional[str] = ..., key: _Optional[str] = ..., value: _Optional[bytes] = ..., version: _Optional[_Union[Version, _Mapping]] = ...) -> None: ...
