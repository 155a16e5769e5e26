"""Turns the rows of a split into messages of the worker's own instance, with the ids and records that functions see."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Iterator, Mapping, NamedTuple, Sequence

from palm.connectors.files.formats.block import ColumnRows
from palm.core.effect import Invoke
from palm.core.message import Batch, Header, JobId
from palm.core.route import Stage
from palm.direct.messages import SplitRequest
from palm.direct.worker.ranges import Rows
from palm.runtime.server_instance import ServerInstance
from palm.wire.metadata import encode_metadata
from palm.wire.source_record import Record, encode_record

_FIRST_JOB = 1 << 31
"""Above the numbers of a client's jobs."""

_FIRST_INVOKE_ID = 1 << 61
"""Above the numbers of the state machine's requests, and below those of tasks."""


class Origin(NamedTuple):
    """The row to which a message belongs. `part` numbers the messages of a row that has had several results."""

    row_index: int
    part: int | None = None


class RowMessages:
    """The messages of one attempt. They form a job that only this instance knows.

    `numbers` yields numbers that no other attempt of the instance has.
    """

    def __init__(
        self, instance: ServerInstance, split_header: Header, request: SplitRequest, numbers: Iterator[int]
    ) -> None:
        self._header = local_header(instance, split_header, request.functions, numbers)
        self.job = self._header.job
        self._host = instance.host
        self._deadline_s = request.deadline_s
        self._numbers = numbers
        self._next_sequence = 0

    def create(self, rows: Rows, stage: int, payloads: Any, origins: list[Origin] | None = None) -> Invoke:
        """Return a request to call a stage's function. Without `origins`, each row has one payload."""
        sequences = range(self._next_sequence, self._next_sequence + len(payloads))
        self._next_sequence = sequences.stop
        metadata: Any
        if rows.ids:
            metadata = _metadata_by_id(rows, sequences, origins or list(map(Origin, range(len(payloads)))))
        elif origins is not None:
            metadata = _metadata_by_origin(rows, sequences, origins)
        elif not isinstance(rows.lines, range):
            metadata = _metadata_by_line(rows, sequences, rows.lines)
        elif isinstance(payloads, ColumnRows):
            metadata = _SameMetadata(sequences, _encode(rows, rows.lines.start - sequences.start))
        else:
            metadata = dict.fromkeys(sequences, _encode(rows, rows.lines.start - sequences.start))
        batch = Batch(replace(self._header, stage=stage), 0, sequences, payloads, metadata=metadata)
        expires = None
        if self._deadline_s is not None:
            expires = self._host.now() + int(self._deadline_s * 1e9)
        return Invoke(next_invoke_id(self._numbers), batch, expires)


def local_header(instance: ServerInstance, carrier: Header, functions: list[str], numbers: Iterator[int]) -> Header:
    """Return the header of a new job that only this instance knows, for the rows that a message has brought."""
    job = JobId(carrier.job.client, carrier.job.incarnation, _FIRST_JOB + next(numbers))
    route = tuple(Stage(instance.name, function) for function in functions)
    return replace(carrier, job=job, route=route, is_direct=True)


def next_invoke_id(numbers: Iterator[int]) -> int:
    return _FIRST_INVOKE_ID + next(numbers)


def _encode(rows: Rows, lead: int) -> bytes:
    """Return the metadata of all messages whose line is `lead` ahead of their sequence number."""
    if rows.id_prefix is None:
        return encode_metadata(id=rows.file, record=encode_record(Record(file=rows.file), 0))
    record = encode_record(Record(file=rows.file, line=lead), 0)
    return encode_metadata(id=rows.id_prefix, id_offset=lead, record=record)


def _metadata_by_line(rows: Rows, sequences: range, lines: Sequence[int]) -> dict[int, bytes]:
    metadata = {}
    last_lead = None
    encoded = b""
    for sequence, line in zip(sequences, lines, strict=True):
        if line - sequence != last_lead:  # consecutive lines share their metadata
            last_lead = line - sequence
            encoded = _encode(rows, last_lead)
        metadata[sequence] = encoded
    return metadata


def _metadata_by_origin(rows: Rows, sequences: range, origins: list[Origin]) -> dict[int, bytes]:
    lines = [rows.lines[origin.row_index] for origin in origins]
    metadata = _metadata_by_line(rows, sequences, lines)
    for sequence, origin in zip(sequences, origins, strict=True):
        if origin.part is not None:
            metadata[sequence] = _encode_with_id(rows, sequence, origin)
    return metadata


def _metadata_by_id(rows: Rows, sequences: range, origins: list[Origin]) -> dict[int, bytes]:
    pairs = zip(sequences, origins, strict=True)
    return {sequence: _encode_with_id(rows, sequence, origin) for sequence, origin in pairs}


def _encode_with_id(rows: Rows, sequence: int, origin: Origin) -> bytes:
    id = rows.id_of(origin.row_index)
    record = encode_record(Record(file=rows.file, line=rows.lines[origin.row_index] or None), sequence)
    return encode_metadata(id=id if origin.part is None else f"{id}#{origin.part}", record=record)


@dataclass(slots=True)
class _SameMetadata(Mapping[int, bytes]):
    """The metadata of flat rows. Few functions look at it, and a dict would add an entry for every row."""

    sequences: range
    encoded: bytes

    def __getitem__(self, sequence: int) -> bytes:
        if sequence not in self.sequences:
            raise KeyError(sequence)
        return self.encoded

    def __iter__(self) -> Iterator[int]:
        return iter(self.sequences)

    def __len__(self) -> int:
        return len(self.sequences)
