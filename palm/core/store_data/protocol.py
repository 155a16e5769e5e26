"""The requests and replies of a server's key-value store."""

from __future__ import annotations

from enum import IntEnum
from typing import Literal, NamedTuple

from palm.core.store_data.append_buffer import Value

FUNCTION = "_store"
"""The function name under which clients reach a server's store. The server's leader handles the requests."""

MAX_KEY_BYTES = 512
MAX_VALUE_BYTES = 16 * 1024 * 1024


class Op(IntEnum):
    GET = 1
    SET = 2
    APPEND = 3
    DELETE = 4
    DROP = 5
    LIST = 6
    WATCH = 7


WRITES = frozenset({Op.SET, Op.APPEND, Op.DELETE, Op.DROP})


class Code(IntEnum):
    OK = 0
    MISSING = 1
    REFUSED = 2
    """The request was rejected permanently. `text` gives the reason."""
    WAITING = 3
    """The request was not executed because the store is temporarily unavailable. `text` says what it is waiting for."""
    GAP = 4
    """Some of the changes that the watch asked for are no longer retained."""


class Origin(NamedTuple):
    """The message whose function makes a write."""

    scope: str
    """Identifies the message's job and stage. It has the form of a peer ID."""
    sequence: int
    watermark: int
    """All of the job's messages below this sequence number have ended."""
    token: int | None = None
    """The fencing token of an ordered sink (see `palm.core.store.fencing`), or None for other servers."""


class Request(NamedTuple):
    """A request to the store.

    `key` is a prefix for DROP, LIST and WATCH, and for a SET with `made`, which asks the store to generate the key.
    LIST returns the keys after `start`. WATCH returns the changes after version `after` of `epoch`.
    """

    op: Op
    key: str = ""
    value: bytes = b""
    made: bool = False
    start: str = ""
    after: int = 0
    epoch: int = 0
    origin: Origin | None = None


class WriteResult(NamedTuple):
    """The effect of a write. For "drop", `key` is the prefix of the deleted keys."""

    version: int
    kind: Literal["set", "delete", "drop"]
    key: str
    value: Value = b""


class Reply(NamedTuple):
    """The store's reply to a request.

    `version` is the key's version, or for LIST and WATCH the store's. `size` is the new length after an APPEND, or the
    number of keys removed by a DROP. `more` is true if another page follows.
    """

    code: Code = Code.OK
    text: str = ""
    key: str = ""
    value: bytes = b""
    version: int = 0
    epoch: int = 0
    size: int = 0
    keys: tuple[str, ...] = ()
    changes: tuple[WriteResult, ...] = ()
    more: bool = False


def denial_reason(request: Request) -> str:
    """Return the reason why the request is invalid, or "" if it is valid."""
    key, what = request.key, "prefix" if request.op in (Op.DROP, Op.LIST, Op.WATCH) else "key"
    if not key and what == "key" and not request.made:
        return "a store key must be 1 to 512 bytes of text, but this one is empty"
    size = len(key.encode())
    if size > MAX_KEY_BYTES:
        return f"{what} of {size} bytes exceeds {MAX_KEY_BYTES} (use a shorter one, and put long data in the value)"
    if not key.isprintable():
        return f"{what} {key!r:.200} contains unprintable characters (use printable text)"
    if len(request.value) > MAX_VALUE_BYTES:
        return (
            f"value of {len(request.value)} bytes for {key!r:.200} exceeds {MAX_VALUE_BYTES} "
            "(split it over several keys, or keep it in a file and store its name)"
        )
    return ""
