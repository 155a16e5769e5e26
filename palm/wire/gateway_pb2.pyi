from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RESULT: _ClassVar[Outcome]
    SEVERAL: _ClassVar[Outcome]
    FAILED: _ClassVar[Outcome]
RESULT: Outcome
SEVERAL: Outcome
FAILED: Outcome

class Message(_message.Message):
    __slots__ = ("begin", "payload")
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    begin: Begin
    payload: bytes
    def __init__(self, begin: _Optional[_Union[Begin, _Mapping]] = ..., payload: _Optional[bytes] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("message", "result", "error")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    message: int
    result: bytes
    error: Error
    def __init__(self, message: _Optional[int] = ..., result: _Optional[bytes] = ..., error: _Optional[_Union[Error, _Mapping]] = ...) -> None: ...

class Up(_message.Message):
    __slots__ = ("job", "begin", "payload", "end", "taken", "cancel", "withheld")
    JOB_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    TAKEN_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    WITHHELD_FIELD_NUMBER: _ClassVar[int]
    job: int
    begin: Begin
    payload: _containers.RepeatedScalarFieldContainer[bytes]
    end: bool
    taken: int
    cancel: bool
    withheld: int
    def __init__(self, job: _Optional[int] = ..., begin: _Optional[_Union[Begin, _Mapping]] = ..., payload: _Optional[_Iterable[bytes]] = ..., end: bool = ..., taken: _Optional[int] = ..., cancel: bool = ..., withheld: _Optional[int] = ...) -> None: ...

class Begin(_message.Message):
    __slots__ = ("route", "call", "ordered", "at_most_once", "timeout_us", "deadline_us", "trace", "session", "again", "next", "header", "stream", "affinity", "accepts_live")
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    ORDERED_FIELD_NUMBER: _ClassVar[int]
    AT_MOST_ONCE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_US_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_US_FIELD_NUMBER: _ClassVar[int]
    TRACE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    AGAIN_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    HEADER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    AFFINITY_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_LIVE_FIELD_NUMBER: _ClassVar[int]
    route: _containers.RepeatedScalarFieldContainer[str]
    call: bool
    ordered: bool
    at_most_once: bool
    timeout_us: int
    deadline_us: int
    trace: bytes
    session: str
    again: _containers.RepeatedScalarFieldContainer[int]
    next: int
    header: _containers.RepeatedScalarFieldContainer[str]
    stream: bool
    affinity: str
    accepts_live: bool
    def __init__(self, route: _Optional[_Iterable[str]] = ..., call: bool = ..., ordered: bool = ..., at_most_once: bool = ..., timeout_us: _Optional[int] = ..., deadline_us: _Optional[int] = ..., trace: _Optional[bytes] = ..., session: _Optional[str] = ..., again: _Optional[_Iterable[int]] = ..., next: _Optional[int] = ..., header: _Optional[_Iterable[str]] = ..., stream: bool = ..., affinity: _Optional[str] = ..., accepts_live: bool = ...) -> None: ...

class Down(_message.Message):
    __slots__ = ("job", "demand", "sequence", "payload", "outcome", "over", "error", "reduces", "until_bytes", "none", "live")
    JOB_FIELD_NUMBER: _ClassVar[int]
    DEMAND_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REDUCES_FIELD_NUMBER: _ClassVar[int]
    UNTIL_BYTES_FIELD_NUMBER: _ClassVar[int]
    NONE_FIELD_NUMBER: _ClassVar[int]
    LIVE_FIELD_NUMBER: _ClassVar[int]
    job: int
    demand: int
    sequence: _containers.RepeatedScalarFieldContainer[int]
    payload: _containers.RepeatedScalarFieldContainer[bytes]
    outcome: _containers.RepeatedScalarFieldContainer[Outcome]
    over: bool
    error: Error
    reduces: bool
    until_bytes: int
    none: bool
    live: bool
    def __init__(self, job: _Optional[int] = ..., demand: _Optional[int] = ..., sequence: _Optional[_Iterable[int]] = ..., payload: _Optional[_Iterable[bytes]] = ..., outcome: _Optional[_Iterable[_Union[Outcome, str]]] = ..., over: bool = ..., error: _Optional[_Union[Error, _Mapping]] = ..., reduces: bool = ..., until_bytes: _Optional[int] = ..., none: bool = ..., live: bool = ...) -> None: ...

class Results(_message.Message):
    __slots__ = ("result",)
    RESULT_FIELD_NUMBER: _ClassVar[int]
    result: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, result: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("name", "text", "definite", "handler", "cause", "retry_after_us", "status", "details", "details_omitted")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    DEFINITE_FIELD_NUMBER: _ClassVar[int]
    HANDLER_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_US_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    DETAILS_OMITTED_FIELD_NUMBER: _ClassVar[int]
    name: str
    text: str
    definite: bool
    handler: HandlerFailure
    cause: str
    retry_after_us: int
    status: int
    details: str
    details_omitted: bool
    def __init__(self, name: _Optional[str] = ..., text: _Optional[str] = ..., definite: bool = ..., handler: _Optional[_Union[HandlerFailure, _Mapping]] = ..., cause: _Optional[str] = ..., retry_after_us: _Optional[int] = ..., status: _Optional[int] = ..., details: _Optional[str] = ..., details_omitted: bool = ...) -> None: ...

class HandlerFailure(_message.Message):
    __slots__ = ("kind", "text", "traceback", "place", "server", "function", "instance", "attempt")
    KIND_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    TRACEBACK_FIELD_NUMBER: _ClassVar[int]
    PLACE_FIELD_NUMBER: _ClassVar[int]
    SERVER_FIELD_NUMBER: _ClassVar[int]
    FUNCTION_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    kind: str
    text: str
    traceback: str
    place: str
    server: str
    function: str
    instance: str
    attempt: int
    def __init__(self, kind: _Optional[str] = ..., text: _Optional[str] = ..., traceback: _Optional[str] = ..., place: _Optional[str] = ..., server: _Optional[str] = ..., function: _Optional[str] = ..., instance: _Optional[str] = ..., attempt: _Optional[int] = ...) -> None: ...
