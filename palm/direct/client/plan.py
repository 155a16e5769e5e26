"""The state of a direct job in the journal: its files, the splits that are left, the files that are committed but not
yet published, and the tables of a map-reduce.
"""

from __future__ import annotations

import os
from functools import partial
from math import ceil
from typing import Any, NamedTuple, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.locations import Location
from palm.core.reduction.tables import PARTITIONS
from palm.direct.client import sizing
from palm.direct.client.failures import EndedRows
from palm.direct.client.inputs import InputFiles
from palm.direct.messages import Answer
from palm.direct.splits import FileRange, Slice, Split, WrittenFile, WrittenTable
from palm.named_jobs.job_types import DIRECT_STAGE
from palm.named_jobs.jobs import DIRECT_REDUCES, DIRECT_SHARE
from palm.named_jobs.progress import Progress
from palm.named_jobs.records import pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams.tables import StateTable
from palm.ports.journal import Transaction

MERGE_BYTES = 8 << 20
"""The size of the tables that one split of a map-reduce's second round merges, unless one partition is larger."""

_FILES, _SPLIT, _UNPUBLISHED, _TABLE, _MERGING = range(2, 7)
"""The kinds of record, after `DIRECT_SHARE` and `DIRECT_REDUCES`. They take the place of a window's end."""


class _Record(NamedTuple):
    """A row of the job's state. Saving one without a value deletes it."""

    kind: int
    key: bytes
    value: bytes | None


class Plan:
    """Loads the job's state, and adds splits for the files that it does not have yet. Raises JobChanged if one of its
    files has changed.

    The attributes are ahead of the journal until the next commit. They change only under `SharedState.changed`.

    Attributes:
        inputs: The job's files.
        splits: The splits that are left, by key.
        left_bytes: Their total size.
        unpublished: The files that have not been published, by the key of the split that has written them.
        has_written: Whether this run has committed a file.
        is_merging: Whether the second round of a map-reduce has begun.
        rows: The number of rows that have ended, which is also the sequence number for the next failure.
    """

    def __init__(self, context: SenderContext, location: Location, workers: int) -> None:
        self._context = context
        self._shared = context.shared
        self.rows, stored = context.read(self._load)
        if stored and not self.rows:  # nothing has been done, so the files may change
            self._shared.record(Progress(write=self._delete_records))
            stored = []

        self.splits = _in_input_order(_decode(stored, _SPLIT, Split))
        self.left_bytes = sum(split.size_bytes for split in self.splits.values())
        self.unpublished: dict[bytes, list[WrittenFile]] = _decode(stored, _UNPUBLISHED, list[WrittenFile])
        self.has_written = False
        self.is_merging = any(record.kind == _MERGING for record in stored)
        self._tables: list[WrittenTable] = list(_decode(stored, _TABLE, WrittenTable).values())
        self.inputs = InputFiles(location, _decode(stored, _FILES, list[FileRange]).get(b"", []))
        self._add_new_files(workers)

    @property
    def share_done(self) -> float:
        return max(0.0, 1 - self.left_bytes / self.inputs.total_bytes)

    # -- the input ----------------------------------------------------------------------------------------------------

    def _add_new_files(self, workers: int) -> None:
        new_files = self.check_files()
        if self.is_merging:  # their rows could not join the tables any more
            new_files = []
        self.inputs.add(new_files)
        if not new_files:
            return
        records = [
            _Record(_FILES, b"", pack(self.inputs.files)),
            _Record(DIRECT_REDUCES, b"", b"1" if self._shared.is_reducing else None),
        ]
        with self._shared.changed:
            self._add_splits(sizing.first_splits(new_files, workers), records)
            self._save(records)

    def check_files(self) -> list[FileRange]:
        """Raise JobChanged if a file has changed, or is gone before it has been read. Returns the new files."""
        listed = self.inputs.list_files()
        unfinished: set[bytes] = set()
        with self._shared.changed:
            for split in self.splits.values():
                unfinished.update(file_range.name for file_range in split.ranges)
        return self.inputs.compare(listed, unfinished)

    def forget_unread(self, key: bytes) -> None:
        """Drop the files of a split that have not been begun, so that a user can repair them before the next run."""
        split = self.splits[key]
        unread = {file_range.name for file_range in split.ranges if file_range.is_whole_file}
        if not unread:
            return
        begun = [file_range for file_range in split.ranges if not file_range.is_whole_file]
        records = [_Record(_FILES, b"", pack(self.inputs.without_versions(unread)))]
        with self._shared.changed:
            self._remove_split(key, records)
            if begun:
                self._add_splits([replace(split, ranges=begun)], records)
            self._save(records)

    # -- splits. Each method queues its change for the next commit, and returns the keys of the new splits. ------------

    def replace_split(self, key: bytes, splits: Sequence[Split]) -> list[bytes]:
        records: list[_Record] = []
        with self._shared.changed:
            self._remove_split(key, records)
            keys = self._add_splits(splits, records)
            self._save(records)
        return keys

    def commit_answer(self, key: bytes, rest: Sequence[Split], answer: Answer) -> list[bytes]:
        """Replace a split with its rest, and store what it has done, in one transaction."""
        records = [_Record(_TABLE, table.id.encode(), pack(table)) for table in answer.tables]
        with self._shared.changed:
            ended = self._ended_rows(self.splits[key], answer)
            self.rows += ended.delivered + len(ended.failed_rows)
            self._tables += answer.tables
            if answer.files:
                self.has_written = True
                self.unpublished[key] = answer.files
                records.append(_Record(_UNPUBLISHED, key, pack(answer.files)))
            self._remove_split(key, records)
            keys = self._add_splits(rest, records)
            self._save(records, ended)
        return keys

    def forget_published(self, keys: Sequence[bytes]) -> None:
        with self._shared.changed:
            for key in keys:
                del self.unpublished[key]
            self._save([_Record(_UNPUBLISHED, key, None) for key in keys])

    def _ended_rows(self, split: Split, answer: Answer) -> EndedRows:
        return EndedRows(
            job=self._context.id,
            route=self._context.route,
            first_sequence=self.rows,
            delivered=0 if split.partitions else answer.delivered,  # the ledger counts rows, and not keys
            failed_rows=[row for row in answer.failures if row.file is not None],
            failed_keys=[row for row in answer.failures if row.file is None],
        )

    def _add_splits(self, splits: Sequence[Split], records: list[_Record]) -> list[bytes]:
        keys = []
        for split in splits:
            key = os.urandom(8)
            self.splits[key] = split
            self.left_bytes += split.size_bytes
            records.append(_Record(_SPLIT, key, pack(split)))
            keys.append(key)
        return keys

    def _remove_split(self, key: bytes, records: list[_Record]) -> None:
        self.left_bytes -= self.splits.pop(key).size_bytes
        records.append(_Record(_SPLIT, key, None))

    # -- the second round of a map-reduce -----------------------------------------------------------------------------

    def add_merges(self, workers: int) -> list[bytes]:
        """Add the splits that merge the tables, unless they have been added before."""
        if self.is_merging:
            return []
        size_bytes = sum(table.slices[-1].stop for table in self._tables)
        for_memory = ceil(size_bytes / MERGE_BYTES)
        for_workers = min(workers, ceil(size_bytes / sizing.MIN_SPLIT_BYTES))
        count = min(PARTITIONS, max(for_memory, for_workers))
        splits = []
        for number in range(count):
            partitions = range(PARTITIONS * number // count, PARTITIONS * (number + 1) // count)
            splits.append(Split(partitions=list(partitions)))
        records = [_Record(_MERGING, b"", b"")]
        with self._shared.changed:
            self.is_merging = True
            keys = self._add_splits(splits, records)
            self._save(records)
        return keys

    def slices_of(self, partitions: list[int]) -> list[list[Slice]]:
        """Return each table's slices for consecutive partitions, in the order of the input."""
        if not partitions:
            return []
        tables = sorted(self._tables, key=lambda table: table.id)
        return [table.slices[partitions[0] : partitions[-1] + 1] for table in tables]

    # -- the journal --------------------------------------------------------------------------------------------------

    def _load(self, tx: Transaction) -> tuple[int, list[_Record]]:
        job = self._context.id
        [(sent,)] = tx.execute("SELECT sent FROM palm_jobs WHERE id = ?", [job])
        query = "SELECT window_end, key, value FROM palm_stream_states WHERE job = ? AND stage = ?"
        return sent, [_Record(*row) for row in tx.execute(query, [job, DIRECT_STAGE])]

    def _delete_records(self, tx: Transaction) -> None:
        tx.execute("DELETE FROM palm_stream_states WHERE job = ? AND stage = ?", [self._context.id, DIRECT_STAGE])

    def _save(self, records: list[_Record], ended: EndedRows | None = None) -> None:
        """Queue a write for the next commit. The caller holds the lock, so writes have the order of the changes."""
        records.append(_Record(DIRECT_SHARE, b"", b"%.4f" % self.share_done))
        self._shared.record(Progress(write=partial(self._write, records, ended)))
        self._shared.changed.notify_all()

    def _write(self, records: list[_Record], ended: EndedRows | None, tx: Transaction) -> None:
        StateTable(self._context.id, DIRECT_STAGE).save(tx, records)
        if ended is not None:
            ended.write(tx)


def _decode(stored: list[_Record], kind: int, cls: Any) -> dict[bytes, Any]:
    """Return the values of one kind of record, by key."""
    values = {}
    for record in stored:
        if record.kind == kind and record.value is not None:
            values[record.key] = msgspec.msgpack.decode(record.value, type=cls)
    return values


def _in_input_order(splits: dict[bytes, Split]) -> dict[bytes, Split]:
    def first_file(key: bytes) -> int:
        ranges = splits[key].ranges
        return ranges[0].number if ranges else -1

    return {key: splits[key] for key in sorted(splits, key=first_file)}
