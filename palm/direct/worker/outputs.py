"""Passes the results of an attempt to its sinks in batches, and collects the rows that have failed."""

from __future__ import annotations

from itertools import chain
from types import NoneType
from typing import Any, NamedTuple, Sequence

import msgspec

from palm.connectors.files.formats.format_table import FORMATS
from palm.core.limits import MAX_FRAME_BYTES
from palm.direct.messages import Answer, Failed, FailedRow
from palm.direct.worker.flat_rows import encode_cells
from palm.direct.worker.outcomes import FLAT, SUCCESS_CLASSES, Outcome, classes_of, with_flat
from palm.direct.worker.ranges import Rows
from palm.direct.worker.sink_files import SinkFiles
from palm.errors import ResultRejected
from palm.named_jobs.connector import Output
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.outbox import MAX_OUTPUT_BYTES
from palm.named_jobs.records import escape_for_storage, result_ids
from palm.named_jobs.sender import with_digits
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.declared import StringForm
from palm.payloads.flat_types import Fields
from palm.payloads.table_codec import UnencodedTable, encode_table

BATCH_ROWS = 8192
"""The number of rows whose results are converted together, unless they reach `MAX_OUTPUT_BYTES` first."""

FULL_ANSWER_ENTRIES, FULL_ANSWER_BYTES = 4096, 8 << 20
"""The number of failures and files, and the size of the failures, at which a split should end early."""

MAX_FAILURE_BYTES = MAX_FRAME_BYTES * 7 // 8
"""The limit on all failures, including the rows that end after the answer is full. An answer must fit in one frame."""

SAMPLE_STEP = 8
"""About one in this many flat results is measured, by one of its fields."""

Rejections = dict[int, str]
"""The reason of each sink that has rejected a row's results, by the sink's index."""


class _Succeeded(NamedTuple):
    """The rows of a block that have succeeded, by their `indexes` in it."""

    rows: Rows
    indexes: Sequence[int]
    outcomes: list[Any]


class _Message(NamedTuple):
    rows: Rows
    row_index: int
    results: Sequence[bytes]


class Outputs:
    """Adds the outcomes of one attempt to its answer.

    Attributes:
        flat_fields: The fields of the flat results.
        flat_model: Their class, if it is a pydantic model.
    """

    def __init__(self, answer: Answer, sinks: list[SinkFiles], types: JobTypes, form: StringForm) -> None:
        self.flat_fields: Fields = {}
        self.flat_model: type | None = None
        self._answer = answer
        self._sinks = sinks
        self._types = types
        self._form = form
        self._is_untyped = bool(sinks) and types.has_untyped_results()
        self._waiting: list[_Succeeded] = []
        self._waiting_rows = 0
        self._waiting_bytes = 0
        self._failure_bytes = 0
        self._reserved_bytes = 0
        """The size of the payloads since the last write. Those whose results a sink rejects become failures."""

    @property
    def is_full(self) -> bool:
        entries = len(self._answer.failures) + len(self._answer.files)
        return entries >= FULL_ANSWER_ENTRIES or self._failure_bytes >= FULL_ANSWER_BYTES

    @property
    def has_settled_columns(self) -> bool:
        """Whether no later result can give a column of a Parquet folder its first type."""
        folders = (sink for sink in self._sinks if sink.is_parquet_folder)
        return bool(self.flat_fields) and all(sink.has_settled_schema for sink in folders)

    def reserve(self, rows: Rows, outcomes: list[Outcome]) -> bool:
        """Keep room in the answer for the next block's payloads, in case they fail. Returns False if it has none."""
        size_bytes = _payload_bytes(rows)
        if self._failure_bytes + self._reserved_bytes + size_bytes > MAX_FAILURE_BYTES:
            self._write_waiting()
        # Without earlier failures any block is accepted, so that every attempt makes progress.
        fits = not self._failure_bytes or self._failure_bytes + size_bytes <= MAX_FAILURE_BYTES
        if not fits and self._expects_failure(outcomes):
            return False
        self._reserved_bytes += size_bytes
        return True

    def add(self, rows: Rows, outcomes: list[Outcome]) -> int:
        """Add a block's outcomes, and return about how many bytes its results have."""
        if not self._answer.delivered:
            self._answer.leading_failures = len(self._answer.failures)
        classes = classes_of(outcomes)
        readable = self._answer.readable_files = self._answer.readable_files or set()
        if not classes <= {Unreadable, NoneType}:
            readable.add(rows.range.number)
        if classes <= SUCCESS_CLASSES:
            block = _Succeeded(rows, range(len(outcomes)), outcomes)
        else:
            block = self._separate_failures(rows, outcomes)
        self._answer.delivered += len(block.outcomes)
        if rows.bundled_rows and outcomes[0] is not None:
            self._answer.bundled_rows += rows.bundled_rows
        if not block.outcomes:
            return 0
        if classes <= {list, tuple} and not any(block.outcomes):  # no row has a result
            return 0
        size_bytes = max(rows.size_bytes, _estimate_bytes(rows.result_cells, len(self.flat_fields)))
        if classes != {tuple}:
            size_bytes += _size_of(block.outcomes)
        if self._sinks:
            self._waiting.append(block)
            self._waiting_rows += len(block.outcomes)
            self._waiting_bytes += size_bytes
        if self._waiting_rows >= BATCH_ROWS or self._waiting_bytes >= MAX_OUTPUT_BYTES:
            self._write_waiting()
        return size_bytes

    def finish(self) -> None:
        self._write_waiting()
        for sink in self._sinks:
            sink.flush()

    # -- failures -----------------------------------------------------------------------------------------------------

    def _expects_failure(self, outcomes: list[Outcome]) -> bool:
        """A call may have side effects, so one that has succeeded is repeated only if a rejection is likely."""
        if not classes_of(outcomes) <= SUCCESS_CLASSES:
            return True
        if self._sinks and self._types.returns_tables():  # no hint settles their columns
            return True
        return any(row.rejected for row in self._answer.failures)

    def _separate_failures(self, rows: Rows, outcomes: list[Outcome]) -> _Succeeded:
        indexes = []
        for index, outcome in enumerate(outcomes):
            if isinstance(outcome, Unreadable | Failed):
                self._fail(rows, index, outcome)
            elif outcome is not None:
                indexes.append(index)
        return _Succeeded(rows, indexes, [outcomes[index] for index in indexes])

    def _fail(self, rows: Rows, index: int, cause: Unreadable | Failed | Rejections) -> None:
        record = rows.records[index]
        payload = record.raw if isinstance(record, Unreadable) else record
        if isinstance(payload, UnencodedTable):  # a retry is an ordinary message
            payload = encode_table(payload.table)
        is_left_out_of_chunk = rows.is_chunk and isinstance(record, Unreadable)  # the line is the chunk's
        identity = rows.id_of(index), rows.file or None, None if is_left_out_of_chunk else rows.lines[index] or None
        if isinstance(cause, Unreadable):
            row = FailedRow(*identity, payload, unreadable=escape_for_storage(cause.reason))
        elif isinstance(cause, Failed):
            row = FailedRow(*identity, payload, failed=cause)
            self._failure_bytes += len(cause.failure)
        else:
            row = FailedRow(*identity, payload, rejected=cause)
        self._failure_bytes += len(payload)
        self._answer.failures.append(row)

    # -- results ------------------------------------------------------------------------------------------------------

    def _write_waiting(self) -> None:
        self._reserved_bytes = 0
        blocks = self._waiting
        if not blocks:
            return
        self._waiting = []
        self._waiting_rows = 0
        self._waiting_bytes = 0
        sinks = self._sinks
        for sink in sinks:
            sink.begin(blocks[0].rows)
        if _are_all_flat(blocks):
            flat_rows = [block.rows for block in blocks]
            sinks = [sink for sink in sinks if not sink.add_flat(self.flat_fields, flat_rows)]
        if sinks:
            self._write_encoded(sinks, list(map(self._encoded, blocks)))

    def _encoded(self, block: _Succeeded) -> _Succeeded:
        """Return the block with the results as the sinks get them."""
        rows, indexes, outcomes = block
        if rows.result_cells:
            results = encode_cells(self.flat_fields, rows.result_cells, self.flat_model)
            outcomes = results if outcomes.count(FLAT) == len(outcomes) else with_flat(outcomes, iter(results))
        if self._is_untyped and rows.file:  # the keys of a map-reduce have no file, and no payload
            payloads: list[Any] = list(map(list(rows.records).__getitem__, indexes))
            if self._types.may_lose_digits(b"\n".join(payloads)):
                pairs = zip(map(_results_of, outcomes), payloads, strict=True)
                outcomes = [with_digits(results, payload, self._types) for results, payload in pairs]
        return _Succeeded(rows, indexes, outcomes)

    def _write_encoded(self, sinks: list[SinkFiles], blocks: list[_Succeeded]) -> None:
        results: list[bytes] = []
        for block in blocks:
            are_single = classes_of(block.outcomes) == {bytes}
            results += block.outcomes if are_single else chain.from_iterable(map(_results_of, block.outcomes))
        if not results:
            return
        if self._is_untyped:
            self._types.add_results(results)
        if sinks := [sink for sink in sinks if not self._add_all(sink, results)]:
            self._write_messages(sinks, _messages_of(blocks))

    def _add_all(self, sink: SinkFiles, results: list[bytes]) -> bool:
        """Returns False, and adds nothing, if the sink needs to know the row of each result."""
        if FORMATS[sink.target.format].is_whole:
            return False
        try:
            sink.add(Output("", [], results, self._form, self._types.result()))
        except ResultRejected:
            return False
        return True

    def _write_messages(self, sinks: list[SinkFiles], messages: list[_Message]) -> None:
        rejections: dict[int, Rejections] = {}
        for sink in sinks:
            for number, reason in self._add_isolating(sink, messages, 0):
                rejections.setdefault(number, {})[sink.index] = reason
        for number in sorted(rejections):
            self._fail(messages[number].rows, messages[number].row_index, rejections[number])
        self._answer.delivered -= len(rejections)

    def _add_isolating(self, sink: SinkFiles, messages: list[_Message], first: int) -> list[tuple[int, str]]:
        """Add the results that the sink accepts. Returns the reason for each other message, numbered from `first`."""
        ids: list[str] = []
        if FORMATS[sink.target.format].is_whole:  # no other format needs them
            for rows, row_index, results in messages:
                ids += result_ids(rows.id_of(row_index), len(results))
        try:
            sink.add(Output("", ids, _results_in(messages), self._form, self._types.result()))
            return []
        except ResultRejected as error:
            if len(messages) == 1:
                return [(first, escape_for_storage(f"{sink.target.description} rejected a result: {error}"))]
        half = len(messages) // 2
        rejected = self._add_isolating(sink, messages[:half], first)
        return rejected + self._add_isolating(sink, messages[half:], first + half)


def _payload_bytes(rows: Rows) -> int:
    if rows.size_bytes:  # they are held by column, and encoding them would be slow
        return rows.size_bytes
    if Unreadable not in set(map(type, rows.records)):
        return sum(map(len, rows.records))  # type: ignore[arg-type]  # all are bytes
    return sum(len(record if isinstance(record, bytes) else record.raw) for record in rows.records)


def _estimate_bytes(cells: list[Any], width: int) -> int:
    """Estimate the size of flat results from a sample, which has cells of each of their `width` fields."""
    if len(cells) < width * width * SAMPLE_STEP:
        return len(msgspec.json.encode(cells))
    step = width * SAMPLE_STEP + 1
    return len(msgspec.json.encode(cells[::step])) * step


def _results_of(outcome: bytes | Sequence[bytes]) -> Sequence[bytes]:
    return [outcome] if isinstance(outcome, bytes) else outcome


def _messages_of(blocks: list[_Succeeded]) -> list[_Message]:
    """Return the encoded results of each row that has any."""
    messages = []
    for rows, indexes, outcomes in blocks:
        for index, results in zip(indexes, map(_results_of, outcomes), strict=True):
            if results:
                messages.append(_Message(rows, index, results))
    return messages


def _results_in(messages: list[_Message]) -> list[bytes]:
    return list(chain.from_iterable(message.results for message in messages))


def _size_of(outcomes: list[Any]) -> int:
    """Return about how many bytes the encoded results among these outcomes have."""
    in_lists = chain.from_iterable(outcome for outcome in outcomes if type(outcome) is list)
    return sum(map(len, outcomes)) + sum(map(len, in_lists))


def _are_all_flat(blocks: list[_Succeeded]) -> bool:
    """Whether there are results, and all are flat."""
    if not any(block.rows.result_cells for block in blocks):
        return False
    return all(classes_of(block.outcomes) == {tuple} for block in blocks)
