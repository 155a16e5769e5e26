"""The payloads that the client of a named job exchanges with a stateful stream server (`KeyedServer` or
`WindowedServer`).

Keyed and windowed servers do not store any state themselves. The client sends a batch of events together with the
current state of each affected key, as an ordinary message, and gets the updated states back. The payloads are encoded
as MessagePack, and unknown fields are ignored.
"""

from __future__ import annotations

from typing import Literal, Sequence

import msgspec

from palm.core.windows import YEAR_S, WindowSpec
from palm.payloads.declared import StringForm
from palm.wire.source_record import NO_RECORD, Record, lines_later

REQUEST_PREFIX = b"\xc1palm-stream\n"
"""The prefix that distinguishes a stream request from a user's own payload. The first byte of the prefix is invalid in
both UTF-8 and MessagePack.
"""

MAX_KEY_BYTES = 1024
"""The maximum size of an event's key, encoded as JSON. The limit exists because PostgreSQL cannot index keys that are
much longer than this size.
"""


class FailedTry(msgspec.Struct, gc=False):
    """The error that an event's first try gave in a request with other events."""

    failure: bytes
    """The encoded `Failure`."""
    is_retriable: bool = False
    delay_s: float | None = None
    """The delay that the function asked for, if any."""


NO_TIMER = 2**63 - 1
"""The due time of a key that has no timer."""

NEEDS_NAMED_JOB = "keeps its state in a journal, so it needs a named job: use client.run(name, source, route)"
"""The error for a payload that is not a request which the server knows. Clients recognize it by this text."""


class KeyState(msgspec.Struct, array_like=True, gc=False):
    """A key of a `TimedServer`, with its state and its timer."""

    key: bytes
    state: bytes | None = None
    due_us: int = NO_TIMER
    ending_count: int = 0
    """How often the timer has fired after the source's last event."""


class Advance(msgspec.Struct, gc=False):
    """The part of an "advance" request that is about time. An event whose id is empty only fires timers."""

    times_us: list[int]
    keys: list[KeyState]
    """The keys to which the request's `slots` refer."""
    timer_prefix: str
    ending_after_us: int
    """The time of the newest event if the source is finished, and otherwise `NO_TIMER`."""
    is_event_applied: bool
    """Whether an earlier request has applied the first event, so that only the timer after it is left."""
    max_steps: int | None
    """None asks for a single step, whose error is that of the whole request."""


class Output(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """The results of the event at `index` of a request, or of a timer that has fired before or after it."""

    index: int
    results: bytes | tuple[bytes, ...]
    timer_id: str = ""
    timer_us: int = 0
    is_immediate: bool = False


def timer_id(prefix: str, key: KeyState, event_id: str) -> str:
    """Return the id of a key's timer. `event_id` is that of the event that has made it due at once, if any."""
    return f"{prefix}{key.due_us}.{key.key.decode()}{event_id and '.'}{event_id}"


class StreamRequest(msgspec.Struct, gc=False):
    """A request to a keyed or windowed stream server. The request asks the server to describe itself, to find the keys
    and timestamps of events, or to update the state of each key with that key's events.

    In an "apply" request, `slots` says which entries of `states` each event updates. `slots` is a flat list of indexes,
    with the indexes for the first event followed by those for the second event, and so on. An event updates one state
    on a keyed server, and one state per open window on a windowed server, for which `slot_counts` gives their number.
    A state that does not exist yet is sent as None.

    A `TimedServer` gets "advance" instead, which an instance that is still a `KeyedServer` refuses.
    """

    operation: Literal["describe", "classify", "apply", "advance"]
    ids: Sequence[str] = []
    events: Sequence[bytes] = []
    slot_counts: list[int] = []
    slots: list[int] = []
    states: list[bytes | None] = []
    records: Sequence[Record] = []
    """The source's record of each event, or one record for all of them. Its line is relative to the event's entry in
    `sequences`, so that consecutive lines of a file have the same record.
    """
    sequences: Sequence[int] = []
    failed_try: FailedTry | None = None
    """The `failed_try` of the previous reply, if the request has only that event."""
    id_prefix: str = ""
    """If `ids` is empty, each event's id is this text followed by its entry in `sequences`."""
    budget_ns: int | None = None
    """The time after which the server should leave the remaining events for the next request, if that is sooner than
    its own limit.
    """
    advance: Advance | None = None
    accepts_bare_results: bool = False
    accepts_pieces: bool = False
    accepts_timers: bool = False
    """`encode_request` always sets these three flags, because servers of 0.16.0 read them."""

    @property
    def is_from_old_client(self) -> bool:
        """Whether the request lacks a flag that a client of 0.16.0 always sends with this operation."""
        if self.operation == "describe":
            return not self.accepts_timers
        return not self.accepts_pieces or self.operation != "advance" and not self.accepts_bare_results

    def id_of(self, index: int) -> str:
        return self.ids[index] if self.ids else f"{self.id_prefix}{self.sequences[index]}"

    def record_of(self, index: int) -> Record:
        if not self.records:  # a timer has no record
            return NO_RECORD
        return lines_later(self.records[index % len(self.records)], self.sequences[index])


class Description(msgspec.Struct):
    """A stream server's answer to a "describe" request. The field `takes` says whether strings in the server's input
    events are encoded as plain text or as JSON. The field `gives` says the same about the server's results.
    """

    takes: StringForm
    gives: StringForm
    window: WindowSpec | None = None
    value_encoding: Literal["json", "text", "bytes"] = "bytes"
    """The format in which a window's events are encoded. This format determines how the window's aggregated value is
    embedded in the JSON result.
    """
    ahead_s: float | None = YEAR_S
    """The `ahead` of the window. It is not in `WindowSpec`, which is encoded as an array of a fixed length."""
    applies_singly: bool = False
    """Whether a request must have only one event, because the function has a timeout or a rate limit."""
    timers: tuple[int, float | None, bool] | None = None
    """For a `TimedServer`, `late` in microseconds, `idle`, and whether it has a `time` method."""
    has_rate: bool | None = None
    """Whether the function has a rate limit. See also `is_from_old_server`."""
    has_on_due: bool = False
    """Whether its timers can give results."""

    @property
    def is_from_old_server(self) -> bool:
        """Whether the description lacks a field that a server of 0.16.0 always sends."""
        return self.has_rate is None


class Reply(msgspec.Struct, gc=False):
    """A stream server's answer to a "classify" or "apply" request. The answer may cover only the first few events of
    the request.

    In the answer to "classify", `keys` holds each event's key as JSON and, for a windowed server, `times_us` holds each
    event's timestamp. In the answer to "apply", `results` holds the results that each event produced. `next_raises` is
    true if the user's function raised an exception for the first event that the answer does not cover. The client then
    resends that event on its own with `failed_try`, so that the event fails or is retried like any other message.

    A reply over the server's size limit is split into several results, which the client joins.
    """

    answered: int = 0
    keys: list[bytes] = []
    times_us: list[int] = []
    results: list[bytes | tuple[bytes, ...]] = []
    states: list[bytes | None] = []
    took_ns: int | None = None
    """How long the server spent on the events. See also `is_from_old_server`."""
    next_raises: bool = False
    failed_try: FailedTry | None = None
    key_states: list[KeyState] = []
    """This field and the following ones answer "advance"."""
    outputs: list[Output] = []
    is_event_applied: bool = False
    """Whether the first event that the answer does not cover has been applied, but not the timer after it."""
    step_count: int = 0
    size_bytes: int = 0
    last_timer_us: int = -(2**63)
    identities: dict[bytes, bytes] | None = None
    """In the answer to "classify", the `stream_identity` of each of the `keys` that has one. 0.16.0 sends None."""

    @property
    def is_from_old_server(self) -> bool:
        """Whether the reply lacks a field that a server of 0.16.0 always sends."""
        return self.took_ns is None


encode = msgspec.msgpack.encode
decode_reply = msgspec.msgpack.Decoder(Reply).decode
decode_description = msgspec.msgpack.Decoder(Description).decode
_REQUEST = msgspec.msgpack.Decoder(StreamRequest)


def encode_request(request: StreamRequest) -> bytes:
    with_flags = msgspec.structs.replace(request, accepts_bare_results=True, accepts_pieces=True, accepts_timers=True)
    return REQUEST_PREFIX + encode(with_flags)


def decode_request(payload: bytes) -> StreamRequest | None:
    """Decode a request, or return None if the payload is something else."""
    if not payload.startswith(REQUEST_PREFIX):
        return None
    try:
        return _REQUEST.decode(memoryview(payload)[len(REQUEST_PREFIX) :])
    except msgspec.DecodeError:
        return None
