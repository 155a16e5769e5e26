"""Control messages, which concern a connection or a job and carry no payloads to process."""

from __future__ import annotations

from typing import NamedTuple

from palm.core.identity import JobId, Peer


class Hello(NamedTuple):
    """The first message on a connection. `expects` is the peer that the sender means to reach."""

    version: int
    expects: Peer
    cluster: str
    name: str
    term: int = 0
    """The highest leader election term that the sender has seen for the receiver's server."""
    paced: bool = False
    """Whether the sender uses send windows, and so needs `Done` reports and accepts returned messages. False up to
    release 0.2.0.
    """


class Welcome(NamedTuple):
    """Accepts a `Hello`."""

    version: int


class Refused(NamedTuple):
    """Rejects a `Hello`, or a message from a peer that has not sent one."""

    why: str
    """One of STRANGER, NOT_ME, VERSION, CLUSTER."""
    text: str


class Ping(NamedTuple):
    """A heartbeat. A client lists its open jobs, which implies that its other jobs below `next_job` have ended."""

    number: int
    open_jobs: tuple[int, ...] = ()
    next_job: int = 0
    counts: bool = False
    """Whether to reply with per-function statistics. Such a ping has number 0 and does not count as a heartbeat."""
    watermark: tuple[int, ...] = ()
    """The lowest unfinished sequence number of each open job. Empty unless a job uses an ordered sink."""
    unheard: str = ""
    """The peer id of the receiver's leader if the sender needs that leader and cannot reach it, or else ""."""
    onward: tuple[str, ...] = ()
    """The servers that follow the receiver on the routes of the client's open jobs."""
    draining: bool = False
    """True if the sender is an instance that is about to exit, so that messages must not be returned to it."""


class FunctionCounts(NamedTuple):
    """The statistics of one function since its instance started. Times are totals in microseconds."""

    name: str
    ended: int = 0
    failed: int = 0
    in_flight: int = 0
    took_us: int = 0
    """The time from each message's arrival until it ended."""
    ran_us: int = 0
    """The part of `took_us` that was spent inside the function."""
    by_length: tuple[int, ...] = ()
    """A latency histogram. Item i counts the messages whose duration in ns has a bit length of i."""
    error: str = ""
    """The most recent error on one line, with the user's file and line number. Empty if there was none or the requester
    may not read it.
    """
    error_ago_us: int = 0


class Pong(NamedTuple):
    """The answer to a Ping, with the status of the instance. Times in microseconds."""

    number: int
    in_flight: int = 0
    handled: int = 0
    failed: int = 0
    duplicates: int = 0
    busy_us: int = 0
    busy_in: str = ""
    draining: bool = False
    bad_frames: int = 0
    uptime_us: int = 0
    functions: tuple[FunctionCounts, ...] = ()
    """The statistics of each function, if the ping requested them."""
    unable: tuple[str, ...] = ()
    """The functions that currently cannot run on the instance. It rejects messages for them."""
    held: tuple[tuple[int, int], ...] = ()
    """Pairs of a send window's id (`Header.flow`) and the number of the pinging peer's messages in that window that
    have not yet been reported as `Done`.
    """
    worker_trip_us: int = 0
    """The longest round-trip time to one of the instance's workers, if the instance is a leader."""
    referrals: tuple[Peer, ...] = ()
    """The instances to which the client's messages have recently been passed on, so that it connects to them. A `Pong`
    with number 0 that has referrals carries nothing else.
    """


class Done(NamedTuple):
    """Tells a sender that some of its messages have left the instance, which frees room in its send window.

    `succeeded` and `failed` count the messages that the function ran for. No `Done` is sent if the results go back to
    the sender anyway. `Pong.held` corrects the count if a report is lost.
    """

    flow: int
    messages: int
    succeeded: int = 0
    failed: int = 0


class Recall(NamedTuple):
    """Asks an instance to return the sender's messages that have not started, except for the oldest `keep`.

    `flow` selects messages by `Header.flow`, and 0 selects all. With `if_blocked`, only messages that are waiting
    behind a long-running one are returned.
    """

    flow: int
    keep: int = 0
    if_blocked: bool = False


class Over(NamedTuple):
    """Tells an instance that the client's job has ended, so that its state can be dropped."""

    incarnation: int
    number: int


class Cancel(NamedTuple):
    """Cancels messages of a job. The client sends it, and each instance relays it to those it forwarded the messages
    to.
    """

    job: JobId
    sequences: tuple[int, ...]


class WhoHas(NamedTuple):
    """Asks an instance which of these unanswered messages it holds. It replies with `Has`; older releases do not."""

    incarnation: int
    number: int
    sequences: tuple[int, ...]


class Has(NamedTuple):
    """Lists the queried messages that are queued or running on the instance, and so are not lost."""

    incarnation: int
    number: int
    sequences: tuple[int, ...]
    alone: bool = False
    """True if this is not an answer, but a notice that a suspected poison message is about to run alone."""


class GiveBack(NamedTuple):
    """Asks an instance to reject with BUSY those of these messages that have not started.

    Only clients of release 0.2.0 send it. Newer ones send `Recall`.
    """

    incarnation: int
    number: int
    sequences: tuple[int, ...]


class Pull(NamedTuple):
    """A worker's request for work from the leader of election term `term`.

    The worker accepts up to `credit` messages at a time, and currently holds `has` messages.
    """

    term: int
    credit: int
    has: int = 0
    in_touch_ms: int = 0
    """How much longer the worker considers the registry reachable, or 0 if it is unreachable."""
    unable: bool = False
    """True if the worker cannot run anything, so that its messages should be reassigned. Older leaders ignore it."""
    trip_us: int = 0
    """The round-trip time to the leader; 0 if it is unknown."""


class Leave(NamedTuple):
    """Asks an instance to drain and exit.

    If `restart` is not 0, it is the id of a restart request. The instance then starts a replacement first, and drains
    only if the replacement is serving within `start_timeout_ms`. The instance publishes the request's progress in its
    `RestartStatus`.
    """

    restart: int = 0
    start_timeout_ms: int = 0


class RestartStatus(NamedTuple):
    """The part of an instance's registry record that `palm restart` reads.

    `state` is "possible", "impossible", "starting" or "failed". The last two refer to `request`, the number in a
    `Leave`. `detail` says why a restart is impossible or has failed.
    """

    state: str
    request: int = 0
    detail: str = ""


class LostMessages(NamedTuple):
    """Tells a client that an instance left without draining after these messages were sent to it.

    Each message may be lost, forwarded or finished. The report itself can be lost too.
    """

    incarnation: int
    number: int
    server: str
    instance: Peer
    sequences: tuple[int, ...]
    suspect: bool
    """Whether one of the messages may have crashed the instance. False for a leader with workers, which runs none."""
    kept: bool = False
    """True if the sender has reassigned the messages or is about to, so the client only counts the death."""


class Early(NamedTuple):
    """Results from a function that is still running. They are sent best-effort, as the final answer has all results."""

    incarnation: int
    number: int
    sequence: int
    first: int
    """The index of `results[0]` among all results of the message."""
    results: tuple[bytes, ...]


class Monitoring(NamedTuple):
    """An encoded message of `palm.wire.monitoring`. The driver passes it to its owner, bypassing the state machine."""

    body: bytes


Control = (
    Hello
    | Welcome
    | Refused
    | Ping
    | Pong
    | Over
    | Cancel
    | WhoHas
    | Has
    | GiveBack
    | Done
    | Recall
    | Pull
    | LostMessages
    | Leave
    | Early
    | Monitoring
)
