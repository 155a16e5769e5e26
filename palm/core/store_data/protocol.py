"""What a server's store is asked, and what it answers."""

from __future__ import annotations

from enum import IntEnum
from typing import Literal, NamedTuple

from palm.core.store_data.append_buffer import Value

FUNCTION = "_store"
"""The function under which clients reach the store of a server. The server's leader answers."""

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
    """It was not done and will not be. `text` says why."""
    WAITING = 3
    """It was not done, as the store cannot serve now. `text` says what it waits for."""
    GAP = 4
    """Some changes that the watch asked for are not kept any more."""


class Request(NamedTuple):
    """`key` is a prefix for DROP, LIST and WATCH, and for a SET whose key the store shall make (`made`). LIST returns
    keys after `start`; WATCH returns changes after version `after` of `epoch`."""

    op: Op
    key: str = ""
    value: bytes = b""
    made: bool = False
    start: str = ""
    after: int = 0
    epoch: int = 0


class WriteResult(NamedTuple):
    """What a write did. For "drop", `key` is the prefix of the deleted keys."""

    version: int
    kind: Literal["set", "delete", "drop"]
    key: str
    value: Value = b""


class Reply(NamedTuple):
    """`version` is that of the key; for LIST and WATCH that of the store. `size` is the new length after an append, or
    the number of dropped keys. `more`: there is another page."""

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
    """What is wrong with the request itself; "" for a valid one."""
    key, what = request.key, "prefix" if request.op in (Op.DROP, Op.LIST, Op.WATCH) else "key"
    if not key and what == "key" and not request.made:
        return "a key of the store is 1 to 512 bytes of text, this one is empty"
    size = len(key.encode())
    if size > MAX_KEY_BYTES:
        return f"{what} of {size} bytes exceeds {MAX_KEY_BYTES} (a shorter one will do: keep what is long in the value)"
    if not key.isprintable():
        return f"{what} {key!r:.200} holds characters that cannot be shown (use printable text)"
    if len(request.value) > MAX_VALUE_BYTES:
        return (
            f"value of {len(request.value)} bytes for {key!r:.200} exceeds {MAX_VALUE_BYTES} "
            "(split it over several keys, or keep it in a file and store its name)"
        )
    return ""
