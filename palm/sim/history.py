"""The history of events in one run of a test scenario. The scenario's assertions are checked against this history.

Simulated runs and runs on real processes record their history in the same format. The history contains events that
concern messages, server instances and registry leases. Individual network frames are recorded separately, in
`palm.sim.kernel.Trace`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from email.message import EmailMessage
from enum import Enum
from typing import Iterable, Mapping, NamedTuple, Sequence

from palm.core.ledger import Ledger
from palm.sim.linearizable import Operation


class EntryKind(Enum):
    """The kinds of events in a run's history. Scenario files refer to each kind by its string value."""

    # Members are singletons, so hash by identity. Enum's own hash is a Python call, and runs for every entry.
    __hash__ = object.__hash__

    # Events of a message at its client, identified by job and sequence number
    SENT = "sent"
    """The client read the message from the job's input. From then on, the client must track the message until the
    message succeeds or fails.
    """
    REDELIVERED = "redelivered"
    """The client sent the message again, with a higher attempt number."""
    MOVED = "moved"
    """The client took a call out of an instance's queue, to start it elsewhere. `detail` is that instance's peer id."""
    DELIVERED = "delivered"
    """The result was given to the caller."""
    FAILED = "failed"
    """The message failed, and the entry's `detail` describes the error."""
    EXPIRED = "expired"
    """The message's deadline passed. The entry's `detail` is `OVERLOADED` if a server predicted that the message would
    miss its deadline and therefore rejected the message early.
    """
    DEAD_LETTERED = "dead-lettered"
    ABSORBED = "absorbed"
    """The message was merged with others into a partial result of a reduce operation."""
    SETTLED = "settled"
    """A group of messages reached the same final outcome, such as delivery, at the same time. The messages form a group
    because a reduce operation had merged them into one partial result. The entry's `detail` gives the number of merged
    messages and their outcome, as in "12 delivered".
    """
    STALE = "stale"
    """A reply was dropped because its message had already succeeded or failed."""
    # Events of a message at a server instance
    HANDLING = "handling"
    """The user's function started processing the message."""
    ANSWERED = "answered"
    """The user's function finished processing the message, and the result was sent to its next destination."""
    REMEMBERED = "remembered"
    """A server received a duplicate message and answered it from the deduplication table, without running user code
    again.
    """
    BUSY = "busy"
    """The message was rejected because the instance was overloaded."""
    MARK = "mark"
    """User code called `self.mark(name)`. The entry's `detail` is the `name` argument of that call."""
    # Events of an instance. Unless stated otherwise, `detail` is the peer id of the instance's current process.
    STARTED = "started"
    CRASHED = "crashed"
    STOPPED = "stopped"
    """The process shut down gracefully."""
    SUSPENDED = "suspended"
    """The process was suspended. A suspended process keeps its memory but loses its connections."""
    RESUMED = "resumed"
    REFUSED = "refused"
    """The key-value store answered a client's operation with an error. The entry's `detail` holds the text of the
    error.
    """
    COMMITTING = "committing"
    """The instance started a write to its disk."""
    CUT_SHORT = "cut-short"
    """The instance crashed while it was writing to disk. `detail` says how many commits were pending and how many of
    them reached the disk.
    """
    REGISTERED = "registered"
    DEREGISTERED = "deregistered"
    LEASE_EXPIRED = "lease-expired"
    WATCH_EVENT = "watch-event"
    ELECTED = "elected"
    """The instance was elected leader among the instances of its server. `detail` is the election term, as a decimal
    number.
    """
    DEPOSED = "deposed"
    """The instance stopped being the leader."""
    CONVERGED = "converged"
    """Every live process now has an up-to-date view of the registry. A `CONVERGED` entry does not name an instance."""
    DIVERGED = "diverged"
    """A process's cached copy of the registry is out of date, and the entry's `detail` names that process."""
    OBEYED = "obeyed"
    """The instance accepted work from a leader. The entry's `detail` holds that leader's election term."""
    LED = "led"
    """The instance acted as leader: it dispatched messages, ran them itself because it had no workers, forwarded
    results, or served as the primary of a key-value store. `detail` is the leader's election term.
    """


OVERLOADED = "overloaded"

ENDS = {
    EntryKind.DELIVERED: "delivered",
    EntryKind.FAILED: "failed",
    EntryKind.EXPIRED: "expired",
    EntryKind.DEAD_LETTERED: "dead_lettered",
}
"""Maps each of a message's four possible final outcomes to the name of the `Ledger` field that counts that outcome."""


def belongs_to_job(entry_job: str, job: str) -> bool:
    """Return whether the job name in a history entry refers to the scenario's job `job`.

    When several clients run one job, each client's number is appended to the name, so `main[3]` also refers to `main`.
    """
    return entry_job == job or entry_job.partition("[")[0] == job


class Entry(NamedTuple):
    """One event in the history of a run.

    This class is a tuple for speed, because each message creates several entries at every server that it visits.
    """

    at: int
    """Time since the start of the run (ns)."""
    kind: EntryKind
    job: str = ""
    """The job's name in the scenario. If several clients run the job, the name is followed by the client's index, as in
    `main[3]`.
    """
    sequence: int = -1
    server: str = ""
    instance: str = ""
    """The instance's name, such as `count[1]`, which stays the same after a restart."""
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
    """The reason why the message has no result. The reason is either an exception, such as `KeyError: 'price'`, or the
    name of another final outcome, such as `expired`. The string is empty if the message succeeded.
    """


class ProgramEnd(NamedTuple):
    """The outcome of a user program that a scenario ran.

    A program can be restarted. If the program's last attempt raised an exception, `error` describes that exception.
    """

    has_ended: bool
    starts: int
    error: str


def results_of(received: Iterable[Received]) -> list[bytes]:
    return [entry.result for entry in received if entry.result is not None]


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """The history of a complete run. Entries are in chronological order."""

    entries: Sequence[Entry]
    end_ns: int
    seed: int = 0
    active: Mapping[str, tuple[Interval, ...]] = field(default_factory=dict)
    """The time intervals during which each fault of the scenario was active. An instantaneous fault has an interval of
    length zero, and a fault that was never injected is omitted.
    """
    touched: Mapping[str, int] = field(default_factory=dict)
    """The number of frames, processes or requests that each fault of the scenario affected."""
    counts: Mapping[str, Ledger] = field(default_factory=dict)
    """The client's final message counts for each job."""
    operations: Mapping[str, Sequence[Operation]] = field(default_factory=dict)
    """The operations that each workload performed on a key-value store, with their results."""
    sizes: Mapping[str, int] = field(default_factory=dict)
    """The desired number of instances of each server at the end of the run."""
    results: Mapping[str, Sequence[bytes]] = field(default_factory=dict)
    """Each job's results, in the order in which they were received. A job is only included if one of the scenario's
    assertions needs its results.
    """
    received: Mapping[str, Sequence[Received]] = field(default_factory=dict)
    """Each job's results and errors, with the sequence numbers of their messages."""
    programs: Mapping[str, ProgramEnd] = field(default_factory=dict)
    refused: Sequence[str] = ()
    """The calls that user code made but that the simulator does not support. Each entry gives the file and line of the
    call, and a suggested fix.
    """
    left_open: Sequence[str] | None = None
    """Descriptions of the resources that were still open at the end of the run, or None if leaks were not checked."""
    mail: Mapping[str, Sequence[EmailMessage]] = field(default_factory=dict)
    """The messages that each mail service received, by its name in the scenario."""
