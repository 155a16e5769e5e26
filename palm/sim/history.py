"""The event history of a scenario run, which the checks read. Simulated and real runs write the same format.

The history records messages, instances and leases. Individual network frames are in `palm.sim.kernel.Trace` instead.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import Iterable, Mapping, NamedTuple, Sequence

from palm.observe.ledger import Ledger
from palm.sim.linearizable import Operation


class EntryKind(Enum):
    """Kinds of events. Scenario files use the values."""

    # Members are singletons, so hash by identity. Enum's own hash is a Python call, and runs for every entry.
    __hash__ = object.__hash__

    # Events of a message at its client, identified by job and sequence number
    SENT = "sent"
    """The client read the message from the job's source, and is now responsible for it."""
    REDELIVERED = "redelivered"
    """The message was sent again, as the next attempt."""
    DELIVERED = "delivered"
    """The result was given to the caller."""
    FAILED = "failed"
    """The message failed. `detail` is the error."""
    EXPIRED = "expired"
    """The message's deadline passed. `detail` is `OVERLOADED` if the message was rejected because it could not have met
    its deadline.
    """
    DEAD_LETTERED = "dead-lettered"
    ABSORBED = "absorbed"
    """The message was merged into a partial result of a reduction."""
    SETTLED = "settled"
    """Messages that were merged into a reduction's partial result have ended. `detail` is their count and outcome: "12
    delivered".
    """
    STALE = "stale"
    """A reply arrived for a message that had already ended, and was dropped."""
    # Events of a message at a server instance
    HANDLING = "handling"
    """User code started on the message."""
    ANSWERED = "answered"
    """User code finished, and its result was forwarded."""
    REMEMBERED = "remembered"
    """A duplicate was answered from the deduplication table, without running user code again."""
    BUSY = "busy"
    """The message was rejected because the instance was overloaded."""
    MARK = "mark"
    """User code has reached the named point (mark) given in `detail`."""
    # Events of an instance. Unless stated otherwise, `detail` is the peer id of its incarnation.
    STARTED = "started"
    CRASHED = "crashed"
    STOPPED = "stopped"
    """The process shut down gracefully."""
    SUSPENDED = "suspended"
    """The process was suspended. It keeps its memory but loses its connections."""
    RESUMED = "resumed"
    REFUSED = "refused"
    """The store answered a client's operation with an error. `detail` is the error text."""
    COMMITTING = "committing"
    """The instance started a write to its disk."""
    CUT_SHORT = "cut-short"
    """The instance crashed during disk commits. `detail` says how many were pending and how many reached the disk."""
    REGISTERED = "registered"
    DEREGISTERED = "deregistered"
    LEASE_EXPIRED = "lease-expired"
    WATCH_EVENT = "watch-event"
    ELECTED = "elected"
    """The instance became its server's leader. `detail` is its term in decimal."""
    DEPOSED = "deposed"
    """The instance stopped being the leader."""
    CONVERGED = "converged"
    """Every live process now has an up-to-date view of the registry. The entry has no instance."""
    DIVERGED = "diverged"
    """A process's view differs from the registry. `detail` names the process."""
    OBEYED = "obeyed"
    """The instance accepted work from a leader. `detail` is that leader's term."""
    LED = "led"
    """The instance acted as leader: it dispatched messages, ran them itself for lack of workers, forwarded results, or
    served as store primary. `detail` is its term.
    """


OVERLOADED = "overloaded"

ENDS = {
    EntryKind.DELIVERED: "delivered",
    EntryKind.FAILED: "failed",
    EntryKind.EXPIRED: "expired",
    EntryKind.DEAD_LETTERED: "dead_lettered",
}
"""The four ways in which a message ends, and their names in `Ledger`."""


def is_of(entry_job: str, job: str) -> bool:
    """Whether an entry belongs to this job of the scenario, or to one of the job's clients: `main[3]` belongs to
    `main`."""
    return entry_job == job or entry_job.partition("[")[0] == job


class Entry(NamedTuple):
    """One event in the history. This is a tuple for speed, because each message creates several at every server."""

    at: int
    """Time since the start of the run (ns)."""
    kind: EntryKind
    job: str = ""
    """The job's id in the scenario, with the client's number if it has several."""
    sequence: int = -1
    server: str = ""
    instance: str = ""
    """The instance's name, as `count[1]`, which stays the same after a restart."""
    attempt: int = 1
    detail: str = ""


class Interval(NamedTuple):
    """A time interval from `start` to `end` inclusive, in nanoseconds since the start of the run."""

    start: int
    end: int


class Received(NamedTuple):
    """One result or error that the caller received for a message."""

    sequence: int
    result: bytes | None
    error: str = ""
    """The exception, such as `KeyError: 'price'`, or else the message's outcome, such as `expired`."""


class ProgramEnd(NamedTuple):
    """How a scenario's program ended. `error` describes the exception of its last start, if there was one."""

    has_ended: bool
    starts: int
    error: str


def results_of(received: Iterable[Received]) -> list[bytes]:
    return [one.result for one in received if one.result is not None]


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The history of a complete run. Entries are in chronological order."""

    entries: Sequence[Entry]
    end_ns: int
    seed: int = 0
    active: Mapping[str, tuple[Interval, ...]] = field(default_factory=dict)
    """The intervals in which each step's fault was active. An instantaneous step has an interval of length zero, and a
    step that never ran is omitted.
    """
    touched: Mapping[str, int] = field(default_factory=dict)
    """The number of frames, processes or requests that each step's fault affected."""
    counts: Mapping[str, Ledger] = field(default_factory=dict)
    """The client's final message counts for each job."""
    operations: Mapping[str, Sequence[Operation]] = field(default_factory=dict)
    """The operations and results of each store workload."""
    sizes: Mapping[str, int] = field(default_factory=dict)
    """The desired number of instances of each server at the end of the run."""
    results: Mapping[str, Sequence[bytes]] = field(default_factory=dict)
    """Each job's results in the order received. Only includes jobs whose results a check needs."""
    received: Mapping[str, Sequence[Received]] = field(default_factory=dict)
    """Like `results`, but with sequence numbers, and including messages that failed."""
    programs: Mapping[str, ProgramEnd] = field(default_factory=dict)
    refused: Sequence[str] = ()
    """Calls from user code that the simulator does not support, each with its file, line and a suggested fix."""
    left_open: Sequence[str] | None = None
    """Descriptions of the resources still open at the end, or None if this was not checked."""
