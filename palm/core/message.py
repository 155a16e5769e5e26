"""Identities, headers and batches: the values that nodes exchange.

On the hot path a message has no object of its own. Messages that travel together under one header are one `Batch` of
columns, so that the cost of a step is shared by all of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import IntEnum
from functools import lru_cache
from typing import Literal, NamedTuple, NewType, Sequence, TypeVar, overload
from zlib import crc32

from palm.core.delivery.parts import Part
from palm.core.peers.address import without_key
from palm.core.route import NOWHERE, Route, Stage
from palm.core.text.names import BUILT_IN

Peer = NewType("Peer", str)
"""The id of one life of one process: 16 to 64 characters of `[A-Za-z0-9_-]`. Its ASCII bytes are the ZeroMQ routing
id."""

Address = str
"""`tcp://host:port` on the real network; `sim://host:port` in the simulator. One that encrypts names its key before the
host (`palm.core.peers.address`)."""

Frame = tuple[bytes] | tuple[bytes, bytes]
"""What a transport carries: an envelope, or an envelope and one large payload, which is not copied."""


class JobId(NamedTuple):
    """The identity of a job for all time: the client's peer id, the registry revision at which the client registered,
    and the client's count."""

    client: Peer
    incarnation: int
    number: int


class Status(IntEnum):
    """How an item ended. Numbers below 16 travel on the wire; those above exist only in clients."""

    OK = 0
    FAILED = 1
    EXPIRED = 2
    BUSY = 3
    AWAY = 4
    DEAD_LETTERED = 5
    UNKNOWN_FATE = 6
    EMPTY = 7
    MANY = 8
    """It has no result, one or several. In a server the payload is a `Split`, for a caller the tuple of results.
    Travels only from a worker to its leader."""
    FOLDED = 9
    """The partial result of several messages in a reduction: the identity is a `Span`, the payload their table."""
    CANCELLED = 17
    WITHIN = 18
    """In a reducer: the message is in the table of an earlier message, and has no answer of its own."""


class Leg(IntEnum):
    """The way of an item between a leader and its workers."""

    NONE = 0
    TO_WORKER = 1
    FROM_WORKER = 2


class TaskKind(IntEnum):
    """What a leader wants done with an item."""

    RUN = 0
    """Run the function of the route on the message. Most servers know only this task."""
    SCATTER = 1
    PART = 2
    """Run the function of the route on one of the parts that SCATTER made."""
    GATHER = 3


class PayloadForm(IntEnum):
    """The form of the payloads in a reduction."""

    PLAIN = 0
    PARTS = 1
    """All parts of one message, which a leader has gathered for its worker."""
    TABLES = 2
    """Partial results of one reduction, one after the other, to be folded into one."""


@dataclass(frozen=True, slots=True)
class Header:
    """What all messages of one job have in common at one stage. Headers are equal by value; the codec keeps one of
    each."""

    job: JobId
    route: Route
    stage: int
    """The index of the stage that runs it; `len(route)` for a result on its way to the client."""
    at_most_once: bool = False
    trace: bytes = b""
    parts: bool = False
    """Whether all items are parts of messages (`palm.core.delivery.parts.Part`). Otherwise none is."""
    leg: int = Leg.NONE
    term: int = 0
    """The term of the leader that handed it out; 0 where `leg` is NONE."""
    task: int = TaskKind.RUN
    """Always RUN, except between a leader and its workers."""
    form: int = PayloadForm.PLAIN
    session: str = ""
    """The session whose keys functions use in the store; "" where the caller named none."""
    early: bool = False
    """The client wants results while the function of the last stage goes on."""
    urgency: int = field(default=0, compare=False)
    """Messages with a higher value run first: see `urgency_of`. Releases up to 0.2.0 drop it from the headers that they
    send on, so it is not part of a header's identity."""
    flow: int = field(init=False, repr=False, compare=False)
    """Identifies the route, stage, urgency and task. The messages of one flow share a send window, whatever their
    job."""
    is_result: bool = field(init=False, repr=False, compare=False)
    target: Stage = field(init=False, repr=False, compare=False)
    """The stage that runs it. For a result, a stage without a name."""
    _hash: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        # Headers are interned and read for each message: what follows of one is worked out once.
        is_result = self.stage == len(self.route)
        object.__setattr__(self, "is_result", is_result)
        object.__setattr__(self, "target", NOWHERE if is_result else self.route[self.stage])
        object.__setattr__(self, "flow", _flow_id(self.route, self.stage, self.urgency) + self.task)
        object.__setattr__(self, "_hash", hash((self.job, self.stage, self.parts, self.leg, self.task)))

    def __hash__(self) -> int:
        return self._hash

    @property
    def is_call(self) -> bool:
        """Whether these are single calls rather than messages of a batch job."""
        return self.urgency % 2 == 1

    def at(self, stage: int) -> Header:
        return Header(
            self.job,
            self.route,
            stage,
            self.at_most_once,
            self.trace,
            self.parts,
            session=self.session,
            early=self.early,
            urgency=self.urgency,
        )

    def of(self, item: int) -> Header:
        """The header for this item: parts have one of their own."""
        parts = isinstance(item, Part)
        if parts == self.parts:
            return self
        return replace(self, parts=parts)

    def on(self, leg: Leg, term: int) -> Header:
        """The header for the same stage between a leader of that term and a worker. `Leg.NONE` and 0 give the client's
        header."""
        return replace(self, leg=leg, term=term)

    def doing(self, task: TaskKind, item: int) -> Header:
        """The header under which a leader has this task done for the item, or for a part of it."""
        return replace(self, parts=isinstance(item, Part), task=task)

    def formed(self, form: PayloadForm) -> Header:
        return replace(self, form=form)


def urgency_of(priority: int, *, is_call: bool) -> int:
    """Return the value for `Header.urgency`. At the same priority, single calls go ahead of batch jobs."""
    return 2 * priority + is_call


@lru_cache(maxsize=1024)
def _flow_id(route: Route, stage: int, urgency: int) -> int:
    """Return a number above 0 that is the same in every process. Two flows that collide only share a window."""
    return 1 + crc32(" ".join(map(str, (*route, stage, urgency))).encode())


class Failure(NamedTuple):
    """Why a message failed. The payload of an item with `Status.FAILED`; the wire encodes it."""

    reason: str
    """One of HANDLER_RAISED, BAD_RESULT, NO_FUNCTION, TOO_LARGE, BAD_REQUEST, WORKER_LOST, TIMED_OUT."""
    kind: str
    text: str
    remote_traceback: str = ""
    server: str = ""
    function: str = ""
    instance: str = ""
    attempt: int = 1


class Split(NamedTuple):
    """The results that one execution made of one message, each with the stage that it goes to."""

    fork: int
    """The number of the execution: `palm.core.delivery.parts.fork_of`."""
    results: tuple[tuple[int, bytes], ...]


Results = tuple[bytes, ...]
"""All results of one message, in the order of their paths."""


class PartFailed(NamedTuple):
    """What `gather` receives in place of a failed part's result, if the server sets `partial = "show"`.

    Attributes:
        part: The part's index within its message, starting at 0.
        reason: The category of the failure, such as `"HANDLER_RAISED"`, `"TIMED_OUT"` or `"WORKER_LOST"`.
        kind: The name of the exception's type.
        text: The error message.
    """

    part: int
    reason: str
    kind: str
    text: str


Joined = tuple[bytes | None | PartFailed, ...]
"""The results of all parts of one message; None for a part without a result."""


class DeadLetterPayload(NamedTuple):
    """What a client keeps of a dead-lettered message."""

    payload: bytes
    failure: bytes | Failure
    """Why it was given up."""


class Retry(NamedTuple):
    """The payload of a `Status.BUSY` outcome if the function raised and is to run again. Never encoded."""

    tries: int
    """How often the function has run for the message."""
    delay: int
    """The backoff before the next try (ns)."""


Payload = bytes | Failure | Split | Results | Joined | DeadLetterPayload | Retry
"""What an item carries: data, or with `Status.FAILED` the failure, encoded once it has travelled. `Split` and `Results`
go with `Status.MANY`, `Joined` with functions that join, `DeadLetterPayload` with `Status.DEAD_LETTERED` in a
client."""


def results_bytes(payload: Payload, status: int) -> int:
    """The size of all results of one message; 0 where it has none."""
    if status == Status.OK:
        return len(payload)
    return sum(len(result) for result in payload if isinstance(result, bytes)) if status == Status.MANY else 0


class Death(NamedTuple):
    """An instance died while it had a message."""

    server: str
    instance: Peer


@dataclass(slots=True)
class Batch:
    """Items under one header, in columns of equal length. The receiver owns it."""

    header: Header
    watermark: int
    """All messages of the job below this sequence have ended."""
    sequences: Sequence[int]
    """The identities of the items: sequences, or `Part`s if the header says so. A range where many are consecutive."""
    payloads: list[Payload]
    remaining: int | None = None
    """The time until the deadline of all items (ns); None where there is none."""
    attempts: list[int] | None = None
    """The attempt of each item; None: all are at their first."""
    statuses: list[int] | None = None
    """None: each is `Status.OK`."""
    deaths: tuple[Death, ...] = ()
    """The instances that died with the message, or with the parts that a leader made of one message."""
    tries: int = 0
    """How often this stage's function has raised for these messages, on any instance."""
    delay: int = 0
    """For messages that are returned for a retry: how long their sender must wait before sending them again (ns)."""

    def __len__(self) -> int:
        return len(self.sequences)


Value = TypeVar("Value")


@overload
def column(values: list[Value], places: Sequence[int]) -> list[Value]: ...


@overload
def column(values: Sequence[Value], places: Sequence[int]) -> Sequence[Value]: ...


def column(values: Sequence[Value], places: Sequence[int]) -> Sequence[Value]:
    """The values at these places; a range of a range, where the places follow each other."""
    if places and places[-1] - places[0] + 1 == len(places):
        whole = range(places[0], places[-1] + 1)
        if places == whole or places == list(whole):
            return values[whole.start : whole.stop]
    return [values[place] for place in places]


def picked(batch: Batch, indices: Sequence[int]) -> Batch:
    """The batch with only these items; the same batch if these are all."""
    if len(indices) == len(batch):
        return batch
    return Batch(
        batch.header,
        batch.watermark,
        column(batch.sequences, indices),
        column(batch.payloads, indices),
        batch.remaining,
        None if batch.attempts is None else column(batch.attempts, indices),
        None if batch.statuses is None else column(batch.statuses, indices),
        batch.deaths,
        batch.tries,
        batch.delay,
    )


# -- talk about links and jobs ----------------------------------------------------------------------------------------


class Hello(NamedTuple):
    version: int
    expects: Peer
    cluster: str
    name: str
    term: int = 0
    """The latest term of the receiver's server that the sender has heard of."""
    paced: bool = False
    """The sender keeps send windows: it wants `Done` reports and takes messages back. False up to release 0.2.0."""


class Welcome(NamedTuple):
    version: int


class Refused(NamedTuple):
    why: str
    """One of STRANGER, NOT_ME, VERSION, CLUSTER."""
    text: str


class Ping(NamedTuple):
    """A heartbeat. A client's names its open jobs; its other jobs below `next_job` are over."""

    number: int
    open_jobs: tuple[int, ...] = ()
    next_job: int = 0
    counts: bool = False
    """Asks what each function has done. Such a Ping has number 0 and is no heartbeat."""
    watermark: tuple[int, ...] = ()
    """For each open job: its lowest message that has not ended. Empty where no sink keeps the order of messages."""
    unheard: str = ""
    """Sent to an instance: the leader of its server, if the caller waits for that leader and does not hear it."""
    onward: tuple[str, ...] = ()
    """The servers to which results of this one go in the client's open jobs."""
    draining: bool = False
    """The sender is an instance that is about to exit, so messages must not be returned to it."""


class FunctionCounts(NamedTuple):
    """What one function has done since its instance started. Times are sums over messages (microseconds)."""

    name: str
    ended: int = 0
    failed: int = 0
    in_flight: int = 0
    took_us: int = 0
    """From the arrival at the function to the end."""
    ran_us: int = 0
    """The part of that time in the function itself."""
    by_length: tuple[int, ...] = ()
    """How many messages took a time (ns) with so many binary digits, from 0 on."""
    error: str = ""
    """The last error of a message, on one line, with the user's file and line. Empty if there was none, or if who asks
    may not read it."""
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
    """Set where the Ping asked for counts."""
    unable: tuple[str, ...] = ()
    """Functions that cannot run there for now. Messages for them are refused."""
    held: tuple[tuple[int, int], ...] = ()
    """For each flow of the pinging peer, the number of its messages that no `Done` has reported yet."""
    worker_trip_us: int = 0
    """From a leader: the longest round-trip time to one of its workers."""


class Done(NamedTuple):
    """Tells a sender that `messages` of its flow have left the instance, which frees room in its send window.

    `succeeded` and `failed` count those that the function ran for. It is not sent where results go back to the sender
    anyway. `Pong.held` corrects the count if a report is lost.
    """

    flow: int
    messages: int
    succeeded: int = 0
    failed: int = 0


class Recall(NamedTuple):
    """Asks an instance to return the sender's messages that have not started, except for the oldest `keep`.

    `flow` is 0 for all flows. With `if_blocked`, only messages that wait behind a long one are returned.
    """

    flow: int
    keep: int = 0
    if_blocked: bool = False


class Over(NamedTuple):
    """The client's job is over: forget it."""

    incarnation: int
    number: int


class Cancel(NamedTuple):
    """Nobody waits for these messages of the job any more. Sent by the client, and by instances that have sent the
    messages on."""

    job: JobId
    sequences: tuple[int, ...]


class WhoHas(NamedTuple):
    """The client has no answer to these messages of its job: which of them does the instance have? It answers `Has`. An
    instance of an earlier release does not answer."""

    incarnation: int
    number: int
    sequences: tuple[int, ...]


class Has(NamedTuple):
    """Those of the messages that wait or run in the instance, so they are not lost."""

    incarnation: int
    number: int
    sequences: tuple[int, ...]


class GiveBack(NamedTuple):
    """Another instance is idle: answer BUSY to those of these messages that have not begun. An instance of an earlier
    release keeps them."""

    incarnation: int
    number: int
    sequences: tuple[int, ...]


class Pull(NamedTuple):
    """A worker to the leader of that term: send me up to `credit` messages at one time. I have `has` of them now."""

    term: int
    credit: int
    has: int = 0
    in_touch_ms: int = 0
    """For how much longer the worker considers the registry reachable; 0: the registry does not answer it."""
    unable: bool = False
    """It can run nothing for now, so others may have its messages. A leader of an earlier release leaves them there."""
    trip_us: int = 0
    """The round-trip time to the leader; 0 if it is unknown."""


class Leave(NamedTuple):
    """Asks an instance to drain and exit.

    If `restart` is not 0, the instance first starts a replacement, and drains only if that serves within
    `start_timeout_ms`. It reports on the request, by this number, in its `RestartStatus`.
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
    """A stage tells the client that an instance is gone without having drained, and had these of its messages. Each of
    them may be lost, may have been sent on, or may have ended. This report may itself be lost."""

    incarnation: int
    number: int
    server: str
    instance: Peer
    sequences: tuple[int, ...]
    suspect: bool
    """One of the messages may have killed the instance. Not so for a leader with workers, which runs nothing itself."""
    kept: bool = False
    """The sender has given the messages to another instance, or is about to. The client only counts the death."""


class Early(NamedTuple):
    """Results of a message whose function goes on, for a client that wants them. Any of these words may be lost: the
    answer has all results."""

    incarnation: int
    number: int
    sequence: int
    first: int
    """The place of the first of these among all results of the message."""
    results: tuple[bytes, ...]


class Monitoring(NamedTuple):
    """A message of `palm.wire.monitoring`, still encoded. The driver passes it to its owner; nodes never see it."""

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

PROTOCOL_VERSION = 1

Role = Literal["", "alone", "leader", "worker", "keeper"]
"""Of an instance of a parallel server: it leads and works (`alone`), leads others (`leader`), or works for a leader
(`worker`). Of any other server the leader only keeps the store (`keeper`), and the other instances have no role."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """An instance as the registry shows it."""

    server: str
    peer: Peer
    address: str
    functions: tuple[str, ...]
    kind: str = "RegisteredServer"
    host: str = ""
    pid: int = 0
    started_ms: int = 0
    """Unix time in milliseconds by the instance's own clock, for people."""
    draining: bool = False
    protocol: int = PROTOCOL_VERSION
    role: Role = ""
    term: int = 0
    """The term of its election, while it leads."""
    unheard: str = ""
    """Of a worker: its leader, if that has fallen silent."""
    missed: str = ""
    """The leader of its server, if a caller waits for that leader and hears only this instance."""
    once: tuple[str, ...] = ()
    """Its functions that never run a message again if it may have run."""
    join: str = ""
    """How a sink joins; "" for other servers."""
    outputs: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """For functions that declare them: the names of their outputs."""
    every: int = 0
    """For a reduction: a result comes for so many messages each; 0: at the end of the job."""
    moving: bool = False
    """It listens at a new address, and some links to the previous one are still open."""
    restart: RestartStatus | None = None
    """None if it does not understand `palm restart`, and would take the request for a plain drain."""
    monitoring: bool = False
    """Whether it understands `Monitoring` messages. Releases up to 0.2.0 do not."""
    slots: tuple[int, ...] | None = None
    """For each of `functions`, how many messages the instance needs to stay busy; 0 for no limit. None in releases up
    to 0.2.0, which send no `Done` and ignore `Recall`."""

    @property
    def place(self) -> Address:
        """Its address without the public key, for people."""
        return without_key(self.address)[0]

    @property
    def takes_messages(self) -> bool:
        """Whether clients send messages to it. Not so for a worker: they go to its leader."""
        return self.role != "worker"

    def has(self, function: str) -> bool:
        return function in self.functions or function in BUILT_IN

    def slots_for(self, function: str) -> int:
        """Return the entry of `slots` for the function, or 0 (no limit) if there is none."""
        return self.slots[self.functions.index(function)] if self.slots and function in self.functions else 0
