"""The requests with which a client runs a block of rows on a worker, and their answers, as MessagePack.

Only processes of the same release exchange them. Rows are identified by their sequence numbers in the named job.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from palm.named_jobs.blocks.raw_rows import RawRows
from palm.named_jobs.blocks.results import ResultBlock
from palm.named_jobs.job_types import JobTypes
from palm.wire.source_record import Record

REQUEST_MARK = b"\xc1"
"""Precedes a `BlockRequest`, which shares its function with shipped splits. MessagePack never uses this byte."""


class NewBlock(Struct, kw_only=True):
    """The rows of a block, and everything else that a worker needs to run them.

    Attributes:
        prefix: The text with which the ids of the job's messages begin.
        sequences: Those of the rows, or nothing if they are consecutive.
        records: See `palm.named_jobs.source_records`.
        types: The result of `JobTypes.dump`.
        has_sinks: Whether the job has any.
    """

    function: str
    prefix: str
    sequences: list[int]
    rows: RawRows | list[bytes]
    records: dict[int, Record]
    types: bytes
    has_sinks: bool


class BlockRequest(Struct):
    """Asks for the next answers about the block that begins with the row `first`. Only the first request has `block`.

    The last answer is the request's result. Only the instance `peer` may send others before it, as `InterimAnswer`s.
    It first repeats those of the earlier request with the index `incomplete`, if that is given.
    """

    first: int
    peer: str
    block: NewBlock | None = None
    incomplete: int | None = None


class BlockAnswer(Struct, kw_only=True):
    """The rows of a block that have ended since its last answer. The defaults return the whole block.

    Attributes:
        result_columns: The result of `result_columns_of` for the worker's function, if its results are flat.
        failed: The `Status` and the encoded `Failure` of each row that has failed.
        unreadable: The reason for each raw row that could not be parsed.
        returned: The rows that the worker will not run.
        has_more: Whether the worker keeps the block. If not, it returns all rows that have not ended.
        is_waiting: Whether all rows that are left have started, as when they wait for a retry.
        is_slow: Whether the job should go row by row, or None if this answer does not show it.
        interims: In a request's last answer, how many interim answers the worker could repeat.
    """

    peer: str = ""
    results: list[ResultBlock] = []
    result_columns: bytes = b""
    failed: dict[int, tuple[int, bytes]] = {}
    unreadable: dict[int, str] = {}
    returned: list[int] = []
    has_more: bool = False
    is_waiting: bool = False
    is_slow: bool | None = None
    interims: int = 0


def result_columns_of(types: JobTypes) -> bytes:
    """Encode the names and types of the fields in a function's return hint, for a comparison."""
    return msgspec.msgpack.encode(types.declared_columns())
