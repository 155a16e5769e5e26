"""The calls with which the workers of a shipped job use its files, and the client's replies.

They travel as monitoring messages, on the connection that the client has opened. Any of them can be lost, and every
call may be repeated.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

MAX_PIECE_BYTES = 1 << 20
"""The most bytes that one call reads or writes."""

MAX_CALLS = 32
"""The most calls that an attempt has in flight."""

MAX_GROUP_OPERATIONS = 32
"""The most operations in a `Group`. More would save little, and delay the first."""

Unsigned = Annotated[int, Meta(ge=0)]


class FileName(Struct, frozen=True):
    """A name relative to the root of the sink with this index, or of the source if that is None."""

    sink: int | None
    name: bytes


class Stat(Struct, tag="stat"):
    """Asks for the size and ETag of an input file."""

    file: FileName


class Read(Struct, tag="read"):
    file: FileName
    start: Unsigned
    size: Annotated[int, Meta(gt=0, le=MAX_PIECE_BYTES)]


class Write(Struct, tag="write"):
    """A piece of a new file. The pieces may arrive in any order, and the file is complete once none is missing."""

    file: FileName
    start: Unsigned
    data: Annotated[bytes, Meta(max_length=MAX_PIECE_BYTES)]
    is_last: bool


class Group(Struct, tag="group"):
    """Operations that share a call, which costs more than reading a small file. Each succeeds or fails by itself.

    Together they read at most `MAX_PIECE_BYTES`. A worker sends one only if `Shipping.takes_groups` is set.
    """

    operations: Annotated[list[Stat | Read], Meta(max_length=MAX_GROUP_OPERATIONS)]

    def __post_init__(self) -> None:
        if self.size_bytes > MAX_PIECE_BYTES:
            raise ValueError(f"a group reads {self.size_bytes} bytes; the limit is {MAX_PIECE_BYTES}")

    @property
    def size_bytes(self) -> int:
        return sum(operation.size for operation in self.operations if isinstance(operation, Read))


Operation = Stat | Read | Write | Group


class FileCall(Struct, tag="file call"):
    """A worker's request. Without an operation it is a probe, which the client answers at once.

    Attributes:
        token: The secret that has arrived with the split.
        number: Rises with each call that a worker sends, even a repeated one.
    """

    token: bytes
    number: int
    operation: Operation | None = None


class FileResult(Struct, omit_defaults=True):
    """The result of an operation. After `Stat`, `size` is None if the file does not exist. A `Group` has `results`.

    `read_ns` is the time that the client took to read a local input file.
    """

    data: bytes = b""
    size: int | None = None
    etag: str = ""
    error: str = ""
    results: list[FileResult] = []
    read_ns: Unsigned = 0


class FileReply(Struct, tag="file reply"):
    """The answer to the call with the same token and number.

    Attributes:
        pending: The worker's other calls that the client is working on. A connection keeps its order, so an earlier
            call that is neither answered nor listed here has been lost, or its reply has.
        held_ns: How long the client has had the call. The rest of the round trip was spent in the network.
    """

    token: bytes
    number: int
    result: FileResult
    pending: list[int]
    held_ns: int
