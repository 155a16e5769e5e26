"""Monitoring messages: how backlog, progress and cancellation travel over the links that clients already have.

Clients do not listen, so an observer (the gateway, `palm why`) cannot ask them anything. Instead each client sends a
`ClientReport` to one instance that it is connected to, and observers collect the reports from all instances. A
`CancelJob` takes the same path in the opposite direction.

The messages are MessagePack inside a `Monitoring` control message. Unknown fields and message types are ignored, so
later releases can add both.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from palm.core.message import Frame, Monitoring
from palm.wire.control import encode_control

MAX_REPORT_BYTES = 512 * 1024
"""Size limit for one client's report. `palm.wire.client_record` keeps reports below it."""


class ClientReport(Struct, tag="report"):
    """A client's current status record, sent to an instance. `palm.wire.client_record` defines its encoding."""

    record: bytes


class StatusQuery(Struct, tag="query"):
    """A monitoring tool's request for an instance's status. The instance answers with `InstanceReport`.

    Only client reports that arrived within the last `max_age_ms` are returned. `log_lines` asks for that many of the
    latest log records.
    """

    number: int
    max_age_ms: int
    log_lines: int = 0


class FunctionDetails(Struct, omit_defaults=True):
    """Counts of one function since its instance started, in addition to `palm.core.message.FunctionCounts`."""

    retried: int = 0
    is_retrying: bool = False
    """Whether a message is waiting for a retry, or is probably being retried."""
    is_retrying_repeatedly: bool = False
    """Whether a message that has failed more than once is waiting for a retry, or is probably being retried."""
    traceback: str = ""
    """Traceback of the last error. Empty if the observer may not read logs."""


class RelayedReport(Struct):
    """A client's latest report, and how long ago it reached the instance."""

    client: str
    age_ms: int
    record: bytes


class LogEntry(Struct):
    at_ms: int
    level: str
    text: str


class InstanceReport(Struct, tag="status", omit_defaults=True):
    """An instance's answer to the `StatusQuery` with the same `number`."""

    number: int
    returned: int = 0
    """The number of messages that the instance has returned to their sender without running them."""
    cpu_s: float | None = None
    """CPU time of the process and its children. This field and `memory_bytes` are None in the simulator."""
    memory_bytes: int | None = None
    functions: dict[str, FunctionDetails] = {}
    clients: list[RelayedReport] = []
    logs: list[LogEntry] = []
    backlog: dict[str, int] = {}
    """The number of messages waiting here for the next stage or for a leader's workers, by destination server."""
    unhealthy: str = ""
    """The reason why the instance accepts no messages: a failing health check, or a function that outlived its
    timeout.
    """


class CancelJob(Struct, tag="cancel"):
    """An operator's request to cancel a job. It is sent to an instance, which relays it to the job's client."""

    client: str
    number: int


MonitoringMessage = ClientReport | StatusQuery | InstanceReport | CancelJob

_DECODER: msgspec.msgpack.Decoder[MonitoringMessage] = msgspec.msgpack.Decoder(MonitoringMessage)


def encode_monitoring(message: MonitoringMessage) -> Frame:
    """Return the frame to pass to `Transport.send`."""
    return (encode_control(Monitoring(msgspec.msgpack.encode(message))),)


def decode_monitoring(body: bytes) -> MonitoringMessage | None:
    """Decode the body of a `Monitoring` message. Returns None if it is malformed or of an unknown type."""
    try:
        return _DECODER.decode(body)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
