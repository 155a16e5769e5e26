"""Events: the inputs of the client and server state machines.

Events carry decoded values, so a state machine never touches frames, sockets or clocks.
"""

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
    """An invalid frame arrived from `peer` and was dropped."""

    peer: Peer


class Bounced(Struct):
    """A batch for `peer` could not be sent, so it definitely did not arrive."""

    peer: Peer
    batch: Batch
    reason: str


class LinkClosed(Struct):
    """A control message could not be sent to `peer`, because its incoming connection has closed."""

    peer: Peer


class ClientGone(Struct):
    """The client's registry record is gone, because its lease has expired."""

    peer: Peer


class Listed(Struct):
    """The registry's initial list of the server's instances is complete. Each has been reported as `InstanceUp`."""

    server: str


class Inspected(Struct):
    """A tool wants to exchange control messages with every instance of the server during the next few seconds."""

    server: str


class InstanceUp(Struct):
    """An instance appeared in the registry, or its record changed."""

    instance: Instance


class InstanceDown(Struct):
    """An instance left the registry: its lease expired, or it deregistered after its record showed `draining`."""

    server: str
    peer: Peer
    died: bool = False
    """True if the process is known to have exited. Otherwise the instance may be alive and have only lost its lease."""


class Tick(Struct):
    """A timer event: the time given by the state machine's `deadline` has been reached."""


# -- for servers ------------------------------------------------------------------------------------------------------


class Finished(Struct):
    """User code has finished some messages of the `Invoke` effect whose id is `ticket`.

    The three lists are parallel. `statuses` is None if all messages succeeded.
    """

    ticket: int
    sequences: Sequence[int]
    payloads: list[Payload]
    statuses: list[int] | None


class Yielded(Struct):
    """A function that is still running has yielded results for a message of this client."""

    client: Peer
    results: Early


class Occupied(Struct):
    """A function in a child process has been running one call since `since`. An empty function name means that no call
    is taking long any more.
    """

    function: str
    since: int


class Unable(Struct):
    """These functions cannot run, because no child process can be started. An empty set means that all can run
    again.
    """

    functions: frozenset[str]
    why: str


class DrainAsked(Struct):
    """A request to drain the instance: accept no new messages, return the unstarted ones, and finish the rest."""


# -- for instances that elect a leader ---------------------------------------------------------------------------------


class Elected(Struct):
    """This instance is the leader, and its lease lasts at least until `until`. The event recurs at each lease
    renewal.
    """

    term: int
    until: int


class Deposed(Struct):
    """This instance is no longer the leader."""


class InTouch(Struct):
    """The registry counts as reachable until `until`. Zero means that it is unreachable."""

    until: int


# -- for instances with a store ----------------------------------------------------------------------------------------


class StoreFound(Struct):
    """The reply to `LookUp`. `record` is None if the server has no store record.

    `is_old` means that the registry has lost data since the record was written. `is_young` means that the registry has
    only just started. Adding `wall_offset_ns` to the state machine's clock gives the Unix time, which is used to expire
    keys.
    """

    term: int
    record: StoreRecord | None
    revision: int
    is_old: bool = False
    is_young: bool = False
    wall_offset_ns: int = 0


class Enlisted(Struct):
    """The reply to `WriteReplicaSet`. `revision` is None if the write failed or its outcome is unknown."""

    term: int
    record: StoreRecord
    revision: int | None


class Persisted(Struct):
    """The write requested by the `Persist` effect whose id is `ticket` is on disk, or has failed with `error`."""

    ticket: int
    error: str


# -- for clients ------------------------------------------------------------------------------------------------------


class Opened(Struct, kw_only=True):
    """The caller has opened a job with this `number`. It starts once every server on the route has an instance."""

    number: int
    route: Route
    window: int
    window_bytes: int
    deadline: int | None
    """The time limit for each message (ns), counted from when its payload is read from the job's input."""
    at_most_once: bool
    trace: bytes = b""
    session: str = ""
    """The store session for the job's functions, or "" for none."""
    endless: bool = False
    """True for the internal job that carries `call()` requests, which never runs out of messages."""
    early: bool = False
    """True if the caller wants results while the last stage's function is still running."""
    priority: int = 0
    metadata: bytes = b""
    """The encoded metadata for all messages of the job."""
    takes_at_once: bool = False
    """True if the caller of an `endless` job consumes every result on delivery, and honours `Deliver.is_taken`."""


class Offered(Struct):
    """The job's input has produced payloads in response to a `Demand` effect."""

    number: int
    payloads: list[bytes]
    deadline: int | None = None
    """The time limit for these messages (ns), if it differs from the job's."""
    withheld: int = 0
    """The number of requested payloads that will not be sent, because `Demand.until_bytes` was reached."""
    metadata: Sequence[bytes] | None = None
    """The encoded metadata of each payload, or None if no payload has its own."""


class SourceEnded(Struct):
    """The job's payload iterable is exhausted."""

    number: int


class Taken(Struct):
    """The caller has consumed more of the job's `outcomes`, of which `delivered` were successful results."""

    number: int
    outcomes: int
    delivered: int
    payload_bytes: int


class Cancelled(Struct):
    """The caller has cancelled the job. Its unfinished messages count as failed."""

    number: int
    sequences: tuple[int, ...] | None = None
    """The messages to cancel, or None for the whole job."""


Event = (
    BatchReceived
    | ControlReceived
    | Malformed
    | Bounced
    | LinkClosed
    | ClientGone
    | Listed
    | Inspected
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
