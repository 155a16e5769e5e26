"""The requests that the client of a direct job sends to workers, and their answers. All are encoded as MessagePack.

During an upgrade, clients and workers of two releases exchange them. A decoder ignores the fields that it does not
know, so a new field needs a default that means what the previous release does.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from palm.connectors.files.formats.conventions import Conventions, Survey
from palm.connectors.files.formats.headers import FileHeader
from palm.connectors.files.formats.portable import Conclusions, decode_options
from palm.connectors.files.read_options import Format, ReadOptions
from palm.direct.splits import InputSplit, Slice, WrittenFile, WrittenTable
from palm.named_jobs.frame_warnings import Finding


class Target(Struct, frozen=True):
    """A sink, as far as a worker needs to know it. `schema` is that of a Parquet folder, once it has one."""

    url: str
    description: str
    scratch: str
    format: Format
    delimiter: str
    spreadsheet: bool
    schema: bytes | None
    partition_by: tuple[str, ...] = ()
    earlier_floats: bytes | None = None
    """The serialized argument for `fit_results`."""
    is_spreadsheet_unset: bool = False
    """Whether the option `spreadsheet` is None, which workers of 0.16.0 reject in its own field."""
    # Workers require these constants. See `is_from_old_client`.
    accepts_tables: bool = True
    accepts_provisional: bool = True


class Place(Struct, frozen=True):
    """The attributes of the client's `Location` for a source or sink."""

    root: str
    pattern: str
    has_buckets: bool = False


class Shipping(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Tells a worker how to use a split's files through the client.

    Attributes:
        token: The secret for its `FileCall`s.
        window_bytes: The most bytes that it may have in transit in each direction.
        takes_groups: Whether it may send a `Group`.
    """

    token: bytes
    source: Place
    sinks: list[Place]
    window_bytes: int
    takes_groups: bool = False


class SplitRequest(Struct, frozen=True, kw_only=True):
    """A split, and everything else that a worker needs to run it.

    Attributes:
        prefix: The text with which the ids of the job's messages begin.
        functions: The functions of the route.
        options: The result of `encode_options`.
        text_columns: See `Partitions`.
        types: The result of `JobTypes.dump`.
        run_s: The time after which the worker answers with the rest of the split.
        settled_run_s: If it is set, this replaces `run_s` once the results have settled the type of every column.
        piece_bytes: Unless it is 0, the worker only cuts up to `max_pieces` of this size off the split.
        slices: For each table, in the order of the input, its slices for the split's partitions.
        conclusions: What other workers know about the split's file.
        survey: If it is set, the worker only makes this survey of the split's file.
        known_directories: See `Location`.
        shipping: Set for a shipped job, whose URLs then serve only as names in messages.
        conventions: The conclusions about the job's files. A client of 0.16.0 sends none.
        old_files: The files to read without those.
        inferred_types: The entries of `types` in `options` that are there only for workers of 0.16.0.
        allows_new_chunks: A constant that workers of 0.16.0 read.
    """

    split: InputSplit
    prefix: str
    functions: list[str]
    url: str
    options: dict[str, Any]
    text_columns: set[str]
    types: bytes
    targets: list[Target]
    deadline_s: float | None
    max_payload_bytes: int
    run_s: float
    piece_bytes: int
    max_pieces: int
    slices: list[list[Slice]]
    conclusions: Conclusions
    survey: Survey | None
    known_directories: dict[str, bool]
    shipping: Shipping | UnsetType = UNSET  # not None, which workers of 0.16.0 reject
    allows_new_chunks: bool = True
    conventions: Conventions | None = None
    old_files: set[bytes] = set()
    inferred_types: list[str] = []
    settled_run_s: float | None = None

    def read_options(self) -> ReadOptions:
        types = {column: name for column, name in self.options["types"].items() if column not in self.inferred_types}
        return decode_options(self.options | {"types": types})


class Failed(Struct, frozen=True):
    """The outcome of a message that ended without a result: its `Status`, and its encoded `Failure` if it has one."""

    status: int
    failure: bytes


class FailedRow(Struct, frozen=True):
    """A row that the journal must store, or a key of a map-reduce if `file` is None. It has one of the three causes.

    Attributes:
        rejected: The reason of each sink that has rejected the row's results, by the sink's index.
    """

    id: str
    file: str | None
    line: int | None
    payload: bytes
    unreadable: str | None = None
    failed: Failed | None = None
    rejected: dict[int, str] = {}


class Problem(Struct, frozen=True):
    """The reason why a worker could not run a split.

    Attributes:
        is_local: Whether another worker may be able to run it.
        has_reconnected: Whether this worker may be able to, because it has dropped its connection to the storage.
    """

    error_class: str
    text: str
    is_local: bool
    has_reconnected: bool = False


class Answer(Struct, kw_only=True):
    """The result of one attempt at a split. `rest` replaces the split, and `ran_s` is 0 if it was only cut.
    `bundled_rows` counts the rows of the chunks that have ended, without the first of each.
    """

    peer: str = ""
    problem: Problem | None = None
    delivered: int = 0
    failures: list[FailedRow] = []
    files: list[WrittenFile] = []
    tables: list[WrittenTable] = []
    rest: list[InputSplit] = []
    types: bytes = b"[null,null]"
    ran_s: float = 0
    bundled_rows: int = 0
    conclusions: Conclusions | None = None
    needed_survey: Survey | None = None
    """The survey without which the rest cannot be read."""
    arrow_types: dict[str, bytes] = {}
    """The worker's `JobTypes.arrow_types`, which the client needs when it retries a chunk."""
    findings: list[Finding] = []
    leading_failures: int = 0
    """How many of the failures came before the first message that was delivered, if there is one."""
    readable_files: set[int] | None = None
    """The numbers of the files of which a row could be read. A worker of 0.16.0 does not report them."""
    headers: list[FileHeader] = []
    """The headers of the files, without those that have the same columns as the one before."""
    conventions: Conventions | None = None
    """Those of the request, with the worker's additions."""


def decode_request(payload: bytes) -> SplitRequest:
    decoded: SplitRequest | tuple[SplitRequest] = _REQUEST_DECODER.decode(payload)
    return decoded[0] if isinstance(decoded, tuple) else decoded


def is_from_old_client(payload: bytes) -> bool:
    """Whether a request lacks a field that every client since 0.16.0 sends."""
    decoded: _RequestMarkers | tuple[_RequestMarkers] = _MARKERS_DECODER.decode(payload)
    request = decoded[0] if isinstance(decoded, tuple) else decoded
    has_flags = all(target.accepts_tables and target.accepts_provisional for target in request.targets)
    return not has_flags or request.known_directories is None


class _TargetMarkers(Struct):
    accepts_tables: bool = False
    accepts_provisional: bool = False


class _RequestMarkers(Struct):
    targets: list[_TargetMarkers]
    known_directories: dict[str, bool] | None = None


# A client of 0.16.0 may send a request as the only item of a list.
_REQUEST_DECODER = msgspec.msgpack.Decoder(SplitRequest | tuple[SplitRequest])
_MARKERS_DECODER = msgspec.msgpack.Decoder(_RequestMarkers | tuple[_RequestMarkers])
