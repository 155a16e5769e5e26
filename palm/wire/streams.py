"""The payloads that a named job exchanges with a `KeyedServer` or a `WindowedServer`.

These servers store nothing. The client sends events together with the states that they affect, as an ordinary message,
and gets the new states back. The encoding is MessagePack, and unknown fields are ignored.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from palm.core.windows import WindowSpec
from palm.wire.declared import Form

REQUEST_PREFIX = b"\xc1palm-stream\n"
"""Distinguishes a request from a user's payload. Its first byte is invalid in both UTF-8 and MessagePack."""

MAX_KEY_BYTES = 1024
"""The limit on a key in JSON. PostgreSQL cannot index values that are much longer."""


class Request(msgspec.Struct, gc=False):
    """Asks a server to describe itself, to find the keys and times of events, or to apply events to states.

    For "apply", `slots` has the indexes in `states` of the first event's states, then those of the second, and so on.
    `slot_counts` says how many each event has: one at a keyed stage, and one for each open window at a windowed stage.
    A missing state is None.
    """

    operation: Literal["describe", "classify", "apply"]
    ids: list[str] = []
    events: list[bytes] = []
    slot_counts: list[int] = []
    slots: list[int] = []
    states: list[bytes | None] = []


class Description(msgspec.Struct):
    """The answer to "describe". `takes` and `gives` say how events and results encode strings."""

    takes: Form
    gives: Form
    window: WindowSpec | None = None
    value_encoding: Literal["json", "text", "bytes"] = "bytes"
    """How the events of a window are encoded, which determines how their combination is embedded in JSON."""


class Reply(msgspec.Struct, gc=False):
    """The answer to "classify" or "apply". It may cover only the first events of the request.

    For "classify", `keys` has each event's key in JSON, and `times_us` its time if the stage has windows. For
    "apply", `results` has each event's results. `next_raises` means that the first event without an answer raised an
    exception. The client then sends it alone, so that it fails or is retried like any other message.
    """

    answered: int = 0
    keys: list[bytes] = []
    times_us: list[int] = []
    results: list[list[bytes]] = []
    states: list[bytes | None] = []
    next_raises: bool = False


encode = msgspec.msgpack.encode
decode_reply = msgspec.msgpack.Decoder(Reply).decode
decode_description = msgspec.msgpack.Decoder(Description).decode
_REQUEST = msgspec.msgpack.Decoder(Request)


def encode_request(request: Request) -> bytes:
    return REQUEST_PREFIX + encode(request)


def decode_request(payload: bytes) -> Request | None:
    """Decode a request, or return None if the payload is something else."""
    if not payload.startswith(REQUEST_PREFIX):
        return None
    try:
        return _REQUEST.decode(memoryview(payload)[len(REQUEST_PREFIX) :])
    except msgspec.DecodeError:
        return None
