"""What can happen to a node. Events carry batches; the node never sees bytes of the wire, sockets or clocks."""

from __future__ import annotations

from typing import Sequence

from msgspec import Struct

from palm.core.message import Batch, Control, Early, Instance, Payload, Peer
from palm.core.route import Route
from palm.core.store_data.rows import StoreRecord


class BatchReceived(Struct):
    """A batch arrived from `peer`."""

    peer: Peer
    batch: Batch


class ControlReceived(Struct):
    """A control message arrived from `peer`."""

    peer: Peer
    control: Control


class Malformed(Struct):
    """Bytes arrived from `peer` that are no valid frame. They were dropped."""

    peer: Peer


class Bounced(Struct):
    """A batch for `peer` was not sent: it certainly did not arrive."""

    peer: Peer
    batch: Batch
    reason: str


class LinkClosed(Struct):
    """A control message for `peer` could not be sent. The peer had dialed this process, and its link is closed."""

    peer: Peer


class ClientGone(Struct):
    """The registry has no record of that client: its lease has run out."""

    peer: Peer


class Listed(Struct):
    """The registry's first list of the instances of this server is complete. An `InstanceUp` for each came before."""

    server: str


class InstanceUp(Struct):
    """An instance appeared in the registry, or its record changed (it now drains)."""

    instance: Instance


class InstanceDown(Struct):
    """An instance left the registry: its lease ended, or it deregistered. In the second case its record showed
    `draining` before."""

    server: str
    peer: Peer
    died: bool = False
    """Its host says that the process ended. Otherwise only its lease did, which also happens to living instances."""


class Tick(Struct):
    """The node's deadline has passed."""


# -- for servers ------------------------------------------------------------------------------------------------------


class Finished(Struct):
    """User code has finished some items of an `Invoke`. Three columns."""

    ticket: int
    sequences: Sequence[int]
    payloads: list[Payload]
    statuses: list[int] | None


class Yielded(Struct):
    """A function has given results for a message of that client, and goes on."""

    client: Peer
    results: Early


class Occupied(Struct):
    """That function, in a process of its own, has been busy with one message since then; "": none has been for long."""

    function: str
    since: int


class Unable(Struct):
    """No process starts for these functions, and `why`. Without functions: all can run again."""

    functions: frozenset[str]
    why: str


class DrainAsked(Struct):
    """Take no new messages, and finish those that were taken."""


# -- for instances that elect a leader ---------------------------------------------------------------------------------


class Elected(Struct):
    """This instance leads its server, and its lease lasts at least until `until`. Repeated when the lease is
    renewed."""

    term: int
    until: int


class Deposed(Struct):
    """This instance does not lead any more."""


class InTouch(Struct):
    """The registry answers this instance, and counts as reachable until `until`; 0: it does not answer."""

    until: int


# -- for instances with a store ----------------------------------------------------------------------------------------


class StoreFound(Struct):
    """The registry's record of this server's store, as asked in that term; None where there is none. `is_old`: the
    registry has lost data since it was written. `is_young`: the registry was started a moment ago."""

    term: int
    record: StoreRecord | None
    revision: int
    is_old: bool = False
    is_young: bool = False


class Enlisted(Struct):
    """This record for that term was written as `revision`; None: it was not, or the outcome is unknown."""

    term: int
    record: StoreRecord
    revision: int | None


class Persisted(Struct):
    """The commit with this ticket is on disk, or failed with `error`."""

    ticket: int
    error: str


# -- for clients ------------------------------------------------------------------------------------------------------


class Opened(Struct, kw_only=True):
    """The caller opens a job. `number` is the client's count. Messages are sent once all servers on the route are
    there."""

    number: int
    route: Route
    window: int
    window_bytes: int
    deadline: int | None
    """The time that each message has from its first sending (ns)."""
    at_most_once: bool
    trace: bytes = b""
    session: str = ""
    """The session that its functions use in stores; "" for none."""
    endless: bool = False
    """The source never ends: the job is for single calls."""
    early: bool = False
    """The caller wants results while the function of the last stage goes on."""
    priority: int = 0


class Offered(Struct):
    """Payloads from the source of the job, at most as many as were demanded."""

    number: int
    payloads: list[bytes]
    deadline: int | None = None
    """The time that these messages have (ns), if it differs from that of the job."""
    withheld: int = 0
    """This many more were demanded and do not come, because of `Demand.until_bytes`."""


class SourceEnded(Struct):
    """The source of the job has no more payloads."""

    number: int


class Taken(Struct):
    """The caller took this many outcomes of the job since the last event. `delivered` of them are results."""

    number: int
    outcomes: int
    delivered: int
    payload_bytes: int


class Cancelled(Struct):
    """The caller cancels the job: messages in flight end as failed."""

    number: int
    sequences: tuple[int, ...] | None = None
    """Cancel only these messages."""


Event = (
    BatchReceived
    | ControlReceived
    | Malformed
    | Bounced
    | LinkClosed
    | ClientGone
    | Listed
    | InstanceUp
    | InstanceDown
    | Tick
    | Finished
    | Yielded
    | Occupied
    | Unable
    | DrainAsked
    | Elected
    | Deposed
    | InTouch
    | StoreFound
    | Enlisted
    | Persisted
    | Opened
    | Offered
    | SourceEnded
    | Taken
    | Cancelled
)
