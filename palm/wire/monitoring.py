"""Monitoring messages, which carry backlog sizes, job progress and cancellation requests over the connections that
clients already have.

Clients do not accept incoming connections, so a monitoring tool such as the gateway or `palm why` cannot query them
directly. Instead, each client sends a `ClientReport` to one of the server instances that the client is connected to.
Monitoring tools then collect the reports from all instances. A request to cancel a job (`CancelJob`) travels from the
monitoring tool to a server instance, and from there to the client.

Each monitoring message is encoded as MessagePack and wrapped in a `Monitoring` control message. Unknown fields and
unknown message types are ignored, so that later releases can add new ones.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from palm.core.message import Frame, Monitoring
from palm.payloads.lost_types import ColumnPath, LostType
from palm.wire.control import encode_control
from palm.wire.shipping import FileCall, FileReply

MAX_REPORT_BYTES = 512 * 1024
"""The size limit for one client's status report. The encoder in `palm.wire.client_record` truncates reports so that
they stay below this limit.
"""


class ClientReport(Struct, tag="report"):
    """A client's current status record, sent to a server instance. The encoding of the record is defined in
    `palm.wire.client_record`.
    """

    record: bytes


class StatusQuery(Struct, tag="query"):
    """A monitoring tool's request for an instance's status. The instance answers with an `InstanceReport`.

    The answer includes only the client reports that reached the instance within the last `max_age_ms` milliseconds.
    `log_lines` is the number of recent log records to include in the answer.
    """

    number: int
    max_age_ms: int
    log_lines: int = 0
    wants_usage: bool = True
    """Whether to measure CPU time and memory, for which an instance lists all processes of its machine."""


class FunctionDetails(Struct, omit_defaults=True):
    """Details of one function's retries and errors since the server instance started. These details supplement the
    statistics in `palm.core.message.FunctionCounts`.
    """

    retried: int = 0
    is_retrying: bool = False
    """Whether any message for this function is waiting for a retry, or is probably being retried right now."""
    is_retrying_repeatedly: bool = False
    """Whether a message that has failed more than once is waiting for a retry, or is probably being retried."""
    traceback: str = ""
    """The traceback of the function's most recent error. The traceback is empty if the monitoring tool does not have
    permission to read logs.
    """
    failed_runs: dict[str, int] = {}
    """How many runs have failed with each kind of error, including those that were retried. It is empty without that
    permission.
    """
    error_kind: str = ""
    """The class of the most recent error. It is empty without that permission."""


class RelayedReport(Struct):
    """A client's latest status report, and the time since the server instance received that report."""

    client: str
    age_ms: int
    record: bytes


class LogEntry(Struct):
    at_ms: int
    level: str
    text: str


class BlockedLoop(Struct):
    """The event loop of an instance's `async def` functions, which has not turned for a second or more."""

    blocker: str
    """The name of the function that is running on it."""
    blocked_us: int
    functions: list[str]
    """The functions that need this loop."""


class InstanceReport(Struct, tag="status", omit_defaults=True):
    """An instance's answer to the `StatusQuery` with the same `number`."""

    number: int
    returned: int = 0
    """The number of messages that the instance has returned to their sender without running them."""
    cpu_s: float | None = None
    """The CPU time, in seconds, used by the instance's process and its children. This field and `memory_bytes` are None
    in the simulator.
    """
    memory_bytes: int | None = None
    functions: dict[str, FunctionDetails] = {}
    clients: list[RelayedReport] = []
    logs: list[LogEntry] = []
    backlog: dict[str, int] = {}
    """For each destination server, the number of messages that this instance has yet to send there. The count includes
    messages for the next pipeline stage and messages for workers.
    """
    unhealthy: str = ""
    """The reason why the instance is not accepting messages, if any: either a health check is failing, or a function is
    still running after its timeout.
    """
    task_problem: str = ""
    """The reason why the instance cannot claim background tasks, if any. It still answers calls."""
    unavailable: list[str] | None = None
    """The functions that take no messages while the instance is `unhealthy`."""
    registration_problem: str = ""
    """The reason why the instance cannot register, if any."""
    held_by_rate: list[str] = []
    """The functions and Django names whose tasks use up the instance's share of their `rate`."""
    blocked_loop: BlockedLoop | None = None
    store_problem: str = ""
    """The reason why the store is unavailable, if the instance is its primary and is waiting for a replica."""


class CancelJob(Struct, tag="cancel"):
    """An operator's request to cancel a job. The request is sent to a server instance, which relays it to the client
    that runs the job.
    """

    client: str
    number: int


class LostTypes(Struct, tag="lost types"):
    """An instance's notice to a named job's client that results have decimals or times without a type hint. A worker
    sends it through its leader. `origin` is that of the job's metadata.
    """

    client: str
    origin: str
    columns: list[tuple[ColumnPath, LostType]]


class InterimAnswer(Struct, tag="interim"):
    """An instance's answer about the message `index` of the client's job `number`, which is still running. It costs
    both sides much less than a result, but the state machines do not resend it if it is lost.
    """

    number: int
    index: int
    data: bytes


MonitoringMessage = (
    ClientReport | StatusQuery | InstanceReport | CancelJob | LostTypes | FileCall | FileReply | InterimAnswer
)

_DECODER: msgspec.msgpack.Decoder[MonitoringMessage] = msgspec.msgpack.Decoder(MonitoringMessage)


def encode_monitoring(message: MonitoringMessage) -> Frame:
    """Encode a monitoring message as a frame that can be passed to `Transport.send`."""
    return (encode_control(as_control(message)),)


def encode_large_message(message: FileCall | FileReply | InterimAnswer) -> Frame:
    """Put the message in a frame's second part, because only that is fragmented for a slow link."""
    return encode_control(Monitoring(b"")), msgspec.msgpack.encode(message)


def as_control(message: MonitoringMessage) -> Monitoring:
    return Monitoring(msgspec.msgpack.encode(message))


def decode_monitoring(body: bytes) -> MonitoringMessage | None:
    """Decode the body of a `Monitoring` message. Returns None if it is malformed or of an unknown type."""
    try:
        return _DECODER.decode(body)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
