"""What a node asks its driver to do. Effects are values; `palm.runtime.driver` performs them."""

from __future__ import annotations

from typing import Iterable, Sequence

from msgspec import Struct

from palm.core.message import Address, Batch, Control, Early, JobId, Payload, Peer, Pong, Role
from palm.core.store_data.rows import Row, StoreRecord
from palm.errors import PalmError


class Send(Struct):
    """Send the batch to `peer`. The driver owns the batch now, and may join it with others under the same header."""

    peer: Peer
    batch: Batch


class SendControl(Struct):
    peer: Peer
    control: Control


class Dial(Struct):
    peer: Peer
    address: Address


class HangUp(Struct):
    peer: Peer


class Follow(Struct):
    """Report the instances of that server from now on."""

    server: str


# -- servers' ---------------------------------------------------------------------------------------------------------


class Invoke(Struct):
    """Run the function on each item. `Finished` events with this ticket have the outcomes."""

    ticket: int
    batch: Batch
    expires: int | None
    """Items that have not begun at this time (by the node's clock) must not run."""
    returnable: bool = False
    """The sender takes messages back, so a retry is left to it: report such messages as BUSY with a `Retry`."""
    queued: int = 0
    """How long the items have waited in this instance so far (ns)."""


class Withdraw(Struct):
    """Do not run the messages of this `Invoke` that have not started. They get a `Finished` event with BUSY."""

    ticket: int
    keep: int = 0
    """This many of its oldest unfinished messages are left alone."""
    if_blocked: bool = False
    """Do this only if they are waiting behind a long message."""


class Abandon(Struct):
    """Messages of that job that have not begun need not run. They still get a `Finished` event, with CANCELLED."""

    job: JobId
    sequences: frozenset[int] | None = None
    """Only these messages; None: all of the job."""
    is_over: bool = True
    """False: the client is away, and may come back."""


class SeekClient(Struct):
    """The link of this client is closed. Answer with `ClientGone` once the registry has no record of it."""

    client: Peer


class Drained(Struct):
    """Every message that was taken has ended."""


class Retire(Struct):
    """A client asks this instance to drain and end, as SIGTERM would. The fields are those of its `Leave`."""

    restart: int = 0
    start_timeout_ms: int = 0


class ActivityReport(Struct):
    """Send this status to the client that asked, with the counts of all functions."""

    peer: Peer
    pong: Pong


class PublishRole(Struct):
    """Publish the role of this instance in the registry; `term` if it leads. `unheard`: its leader, if that has fallen
    silent. `missed`: the leader, if a caller does not hear it and hears this instance."""

    role: Role
    term: int
    unheard: str = ""
    missed: str = ""


class StepAside(Struct):
    """Let another instance lead, as the others do not hear this one."""


# -- of instances with a store ----------------------------------------------------------------------------------------


class LookUp(Struct):
    """Ask the registry for the record of this server's store, for its leader in that term. Answer with `StoreFound`."""

    term: int


class WriteReplicaSet(Struct):
    """Write this record of the store, if this instance leads in that term and the present record has `revision`. Answer
    with `Enlisted`."""

    term: int
    record: StoreRecord
    revision: int


class Persist(Struct):
    """Write these rows to disk, all or none, and answer with `Persisted` when they will survive a crash. The rows may
    be millions; they are read once, on any thread."""

    ticket: int
    rows: Iterable[Row]


class LogWarning(Struct):
    """A warning for whoever runs the cluster."""

    text: str


# -- clients' ---------------------------------------------------------------------------------------------------------


class Ready(Struct):
    """All servers on the route of the job are there."""

    number: int


class Demand(Struct):
    """The window of the job has room for `count` more payloads."""

    number: int
    count: int
    until_bytes: int
    """Give no more once all payloads of the job have this many bytes. One payload always fits."""


class Deliver(Struct):
    """Outcomes for the caller, in the order of arrival."""

    number: int
    sequences: Sequence[int]
    payloads: list[Payload]
    statuses: list[int] | None
    """None: all are results."""
    emitted: bool = False
    """They are results of a reduction, or failures of such. No message of the source ends with them."""
    in_order: bool = True
    """`sequences` are places in the order of results: each comes once, and none is left out."""
    keys: dict[int, bytes] | None = None
    """By sequence here: the key of a reduction's result that failed later."""


class DeliverEarly(Struct):
    """Results of a message that has not ended. `Deliver` has them again, with all others."""

    results: Early


class Absorbed(Struct):
    """`count` messages of the job, from `first` on, are in a partial result."""

    number: int
    first: int
    count: int


class Settled(Struct):
    """`count` absorbed messages of the job have ended with this status; `Status.OK` for delivered."""

    number: int
    count: int
    status: int


class Ended(Struct):
    """Every message of the job has ended, and so has its source. `error` is set where the whole job was refused."""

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
