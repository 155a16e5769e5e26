"""Effects: the I/O actions that a client or server state machine asks `palm.runtime.driver` to perform."""

from __future__ import annotations

from typing import Iterable, Sequence

from msgspec import Struct

from palm.core.message import Address, Batch, Control, Early, JobId, Payload, Peer, Pong, Role
from palm.core.store_data.rows import Row, StoreRecord
from palm.errors import PalmError


class Send(Struct):
    """Send a batch to `peer`. The driver takes ownership of it, and may merge it with others that share its header."""

    peer: Peer
    batch: Batch


class SendControl(Struct):
    """Send a control message to `peer`."""

    peer: Peer
    control: Control


class Dial(Struct):
    """Open a connection to `peer` at `address`."""

    peer: Peer
    address: Address


class HangUp(Struct):
    """Close the connection to `peer`."""

    peer: Peer


class Follow(Struct):
    """Watch the server's instances in the registry, and report changes as events."""

    server: str


# -- servers ----------------------------------------------------------------------------------------------------------


class Invoke(Struct):
    """Run the user's function on each message of the batch.

    The outcomes are reported as `Finished` events. `ticket` is an id that matches those events to this request.
    """

    ticket: int
    batch: Batch
    expires: int | None
    """The deadline, on the state machine's clock. Messages that have not started by then must not run."""
    returnable: bool = False
    """Whether the sender schedules retries. If so, a message that needs a retry is reported as BUSY with a `Retry`
    payload.
    """
    queued: int = 0
    """How long the messages have waited in this instance so far (ns)."""


class Withdraw(Struct):
    """Withdraw the unstarted messages of the `Invoke` whose id is `ticket`. They get a `Finished` event with BUSY."""

    ticket: int
    keep: int = 0
    """The number of oldest unfinished messages that are not withdrawn."""
    if_blocked: bool = False
    """If true, messages are withdrawn only if they are waiting behind a long-running one."""


class Abandon(Struct):
    """Skip the job's messages that have not started. They still get a `Finished` event, with CANCELLED."""

    job: JobId
    sequences: frozenset[int] | None = None
    """The messages to skip, or None for the whole job."""
    is_over: bool = True
    """False if the client is only disconnected and may return."""


class SeekClient(Struct):
    """Watch a disconnected client's registry record, and report `ClientGone` when it disappears."""

    client: Peer


class Drained(Struct):
    """Report that the instance has finished draining: every message that it accepted has ended."""


class Retire(Struct):
    """Drain and exit at a client's request, as on SIGTERM. The fields come from its `Leave` message."""

    restart: int = 0
    start_timeout_ms: int = 0


class ActivityReport(Struct):
    """Add per-function statistics to `pong`, and send it to the peer that asked for them."""

    peer: Peer
    pong: Pong


class PublishRole(Struct):
    """Publish this instance's role in the registry, with its `term` if it is the leader.

    `silent_leader` names the leader if this instance cannot reach it. `leader_unreachable_by_client` names the leader
    if one of this instance's callers cannot reach it.
    """

    role: Role
    term: int
    silent_leader: str = ""
    leader_unreachable_by_client: str = ""


class StepAside(Struct):
    """Resign as the leader, because other instances or callers cannot reach this one."""


# -- stores -----------------------------------------------------------------------------------------------------------


class LookUp(Struct):
    """Read this server's store record from the registry, as the leader of `term`.

    The record comes back in a `StoreFound` event.
    """

    term: int


class WriteReplicaSet(Struct):
    """Write the store's record, which lists its in-sync replicas, to the registry.

    The outcome comes back as an `Enlisted` event.

    The write succeeds only if this instance still leads `term` and the current record is at `revision`.
    """

    term: int
    record: StoreRecord
    revision: int


class Persist(Struct):
    """Write the rows to disk atomically. A `Persisted` event follows once they are durable.

    There may be millions of rows. They are iterated once, on any thread.
    """

    ticket: int
    rows: Iterable[Row]


class LogWarning(Struct):
    """Log a warning for the cluster's operator."""

    text: str


# -- clients ----------------------------------------------------------------------------------------------------------


class Ready(Struct):
    """Report that the job can start, because every server on its route has a live instance."""

    number: int


class Demand(Struct):
    """Request up to `count` more payloads from the job's input."""

    number: int
    count: int
    until_bytes: int
    """The total size of the job's payloads at which to stop reading. At least one payload is always allowed."""


class Deliver(Struct):
    """Pass the outcomes of messages to the caller, in the order of arrival."""

    number: int
    sequences: Sequence[int]
    payloads: list[Payload]
    statuses: list[int] | None
    """The status of each message, or None if all succeeded."""
    emitted: bool = False
    """True if these are the results or failures of a reduction, rather than outcomes of the source's messages."""
    in_order: bool = True
    """True if `sequences` are positions in the ordered output, where each occurs exactly once."""
    keys: dict[int, bytes] | None = None
    """The reduction key of each result that failed in a later phase, by sequence number."""
    is_taken: bool = False
    """True for the result of one call that already counts as consumed, so that no `Taken` event may follow."""


class DeliverEarly(Struct):
    """Pass the caller early results of a message that is still running. The final `Deliver` includes them again."""

    results: Early


class Absorbed(Struct):
    """The job's `count` messages starting at `first` have been folded into a partial result."""

    number: int
    first: int
    count: int


class Settled(Struct):
    """Messages that were folded into a reduction have ended with this status. `Status.OK` means delivered."""

    number: int
    count: int
    status: int


class Ended(Struct):
    """Report that the job's input is exhausted and all its messages have ended. `error` is set if the job was
    rejected.
    """

    number: int
    error: PalmError | None = None


Effect = (
    Send
    | SendControl
    | Dial
    | HangUp
    | Follow
    | Invoke
    | Withdraw
    | Abandon
    | SeekClient
    | Drained
    | Retire
    | ActivityReport
    | PublishRole
    | StepAside
    | LookUp
    | WriteReplicaSet
    | Persist
    | LogWarning
    | Ready
    | Demand
    | Deliver
    | DeliverEarly
    | Absorbed
    | Settled
    | Ended
)
