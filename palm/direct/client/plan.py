"""The state of a direct job in the journal: its files, the splits that are left, the files that are committed but not
yet published, and the tables of a map-reduce.
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from functools import partial
from math import ceil
from typing import Any, Callable, NamedTuple, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.connector import FilesInternals
from palm.connectors.files.source.checksums import options_checksum
from palm.connectors.files.source.finished_files import FinishedFiles
from palm.connectors.files.source.full_paths import root_of
from palm.connectors.files.source.replaced_inputs import warn_of_replaced_inputs
from palm.connectors.files.storage.locations import FileInfo, Location
from palm.core.reduction.tables import PARTITIONS
from palm.core.text.printable import encodable
from palm.direct.client import sizing
from palm.direct.client.failures import EndedRows
from palm.direct.client.inputs import InputChange, InputFiles, has_begun
from palm.direct.client.read_files import ReadFiles
from palm.direct.messages import Answer, FailedRow
from palm.direct.splits import FileRange, InputSplit, Slice, WrittenFile, WrittenTable
from palm.named_jobs.incremental import with_reload_advice
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.progress import Progress
from palm.named_jobs.records import escape_for_storage, pack
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.stored_records import NO_TOTAL_PUBLISHED, DirectRecord, RecordKind
from palm.ports.journal import Transaction

MERGE_BYTES = 8 << 20
"""The size of the tables that one split of a map-reduce's second round merges, unless one partition is larger."""


_Write = Callable[[Transaction], None]


class _Record(NamedTuple):
    """A row of the job's state. Saving one without a value deletes it."""

    kind: int
    key: bytes
    value: bytes | None


class Plan:
    """Loads the job's state, and adds splits for the files that it does not have yet. Raises JobChanged if a file
    has changed that the job has begun to read.

    The attributes are ahead of the journal until the next commit. They change only under `JobThreads.changed`.

    Attributes:
        inputs: The job's files.
        splits: The splits that are left, by key.
        left_bytes: Their total size.
        unpublished: The files that have not been published, by the key of the split that has written them.
        has_written: Whether this run has committed a file.
        is_merging: Whether the second round of a map-reduce has begun.
        withholds_totals: Whether that round's files must wait, because the failures of its keys are not all known.
        rows: The number of rows that have ended, which is also the sequence number for the next failure.
        bundled_rows: The rows that this lacks, because it counts a chunk as one.
    """

    def __init__(
        self,
        context: SenderContext,
        source: FilesInternals,
        location: Location,
        listing: list[FileInfo],
        workers: int,
        *,
        writes_tables: bool,
    ) -> None:
        self._context = context
        self._threads = context.threads
        self._outcome_queue = context.outcome_queue
        self._traits = context.traits
        self._prefix = context.prefix
        self._workers = workers
        self._writes_tables = writes_tables
        self.rows, stored = context.read(self._load)
        if stored and not self.rows:  # nothing has been done, so the files may change
            self._outcome_queue.record(Progress(write=self._delete_records))
            stored = []

        self.splits = _in_input_order(_decode(stored, DirectRecord.SPLIT, InputSplit))
        self.left_bytes = sum(split.size_bytes for split in self.splits.values())
        self.unpublished: dict[bytes, list[WrittenFile]] = _decode(stored, DirectRecord.UNPUBLISHED, list[WrittenFile])
        self.has_written = False
        self.bundled_rows: int = _decode(stored, DirectRecord.BUNDLED_ROWS, int).get(b"", 0)
        self.is_merging = any(record.kind == DirectRecord.MERGING for record in stored)
        self.withholds_totals = (DirectRecord.MERGING, b"", NO_TOTAL_PUBLISHED) in stored
        self._tables: list[WrittenTable] = list(_decode(stored, DirectRecord.TABLE, WrittenTable).values())
        self._range_counts = Counter[bytes]()
        """The number of pending ranges of each file, by its name."""
        for split in self.splits.values():
            self._range_counts.update(file_range.name for file_range in split.ranges)

        finished = FinishedFiles(context.id, root=root_of(location))
        if source.is_incremental:
            context.read(finished.load)
            warn_of_replaced_inputs(location, listing, finished, context.read, context.traits.types.warnings)
        files = _decode(stored, DirectRecord.FILES, list[FileRange]).get(b"", [])
        self.inputs = InputFiles(location, files, finished if source.is_incremental else None)
        pending, options = self._pending_ranges(), options_checksum(source.read_options)
        begun = [name for name, ranges in pending.items() if has_begun(ranges)]
        self._read_files = ReadFiles(location, finished, options, begun, is_incremental=source.is_incremental)
        find_repeated = source.find_skipped(location, context.id, context.read)
        # Once the tables of a map-reduce are being merged, no row can join them.
        self._apply(
            self.inputs.begin_run(listing, pending, options, find_repeated, accepts_new_files=not self.is_merging)
        )
        unfinished = list(map(self.inputs.info_of, self._pending_ranges()))
        self._read_files.start_checksums(unfinished, lambda: self._threads.is_stopping)

    @property
    def share_done(self) -> float:
        if not self.inputs.total_bytes:  # an incremental job has found no new file
            return 1.0
        return max(0.0, 1 - self.left_bytes / self.inputs.total_bytes)

    # -- the input ----------------------------------------------------------------------------------------------------

    def follow_changed_files(self, key: bytes) -> list[bytes] | None:
        """Look for changes to a split's files, and replace the splits that have those. Returns the keys of the new
        splits, or None if nothing has changed. Raises JobChanged if the job cannot continue.
        """
        listing = self.inputs.list_again()
        with self._threads.changed:
            pending = self._pending_ranges()
            ranges = {file_range.name: pending[file_range.name] for file_range in self.splits[key].ranges}
            change = self.inputs.compare_during_run(listing, ranges)
            return self._apply(change) if change.dropped else None

    def forget_unread(self, key: bytes) -> None:
        """Drop the files of a split that have not been begun, so that a user can repair them before the next run."""
        unread = {file_range.name for file_range in self.splits[key].ranges if file_range.is_whole_file}
        if unread:
            self.inputs.forget(unread)
            self._apply(InputChange(dropped=unread))

    def has_pending_before(self, file: str, *, replaced: bytes, rest: Sequence[InputSplit]) -> bool:
        """Whether a file with an earlier name is unfinished, once the split `replaced` has given way to its rest."""
        with self._threads.changed:
            splits = [*rest, *(split for key, split in self.splits.items() if key != replaced)]
        return any(encodable(file_range.file) < file for split in splits for file_range in split.ranges)

    def _pending_ranges(self) -> dict[bytes, list[FileRange]]:
        pending: dict[bytes, list[FileRange]] = {}
        for split in self.splits.values():
            for file_range in split.ranges:
                pending.setdefault(file_range.name, []).append(file_range)
        return pending

    def _apply(self, change: InputChange) -> list[bytes]:
        for warning in change.warnings:
            logging.getLogger("palm.client").warning("%s", warning)
        if not (change.dropped or change.added or change.failures or change.records):
            return []
        records = [
            _Record(DirectRecord.FILES, b"", pack(self.inputs.files)),
            _Record(DirectRecord.REDUCES, b"", b"1" if self._traits.is_reducing else None),
        ]
        with self._threads.changed:
            splits = self._drop_ranges(change.dropped, records)
            splits += sizing.first_splits(change.added, max(1, self._workers), writes_tables=self._writes_tables)
            keys = self._add_splits(splits, records)
            ended = self._end_rows(Answer(failures=self._failures_of(change)))
            self._save(records, ended.write, partial(self.inputs.write_change, change))
        return keys

    def _drop_ranges(self, names: set[bytes], records: list[_Record]) -> list[InputSplit]:
        """Remove the splits that have these files, and return new ones for their other ranges."""
        splits: list[InputSplit] = []
        for key, split in list(self.splits.items()):
            kept = [file_range for file_range in split.ranges if file_range.name not in names]
            if len(kept) < len(split.ranges):
                self._remove_split(key, records)
                splits += sizing.grouped(replace(split, ranges=kept), split.size_bytes)
        return splits

    def _failures_of(self, change: InputChange) -> list[FailedRow]:
        failures = []
        for sequence, (name, reason) in enumerate(change.failures, self.rows):
            id = f"{self._prefix}{sequence}"
            failures.append(FailedRow(id, encodable(name), None, b"", unreadable=escape_for_storage(reason)))
        return failures

    # -- splits. Each method queues its change for the next commit, and returns the keys of the new splits. ------------

    def replace_split(self, key: bytes, splits: Sequence[InputSplit]) -> list[bytes]:
        records: list[_Record] = []
        with self._threads.changed:
            self._remove_split(key, records)
            keys = self._add_splits(splits, records)
            self._save(records)
        return keys

    def commit_answer(self, key: bytes, rest: Sequence[InputSplit], answer: Answer) -> list[bytes]:
        """Replace a split with its rest, and store what it has done, in one transaction."""
        records = [_Record(DirectRecord.TABLE, table.id.encode(), pack(table)) for table in answer.tables]
        if self._context.is_incremental:
            answer = replace(answer, failures=list(map(_with_advice, answer.failures)))
        split = self.splits[key]
        files = {file_range.name: self.inputs.info_of(file_range.name) for file_range in split.ranges}
        self._read_files.on_answer(split.ranges, files, answer)
        with self._threads.changed:
            ended = self._end_rows(answer, has_keys=bool(split.partitions))
            if answer.bundled_rows:
                self.bundled_rows += answer.bundled_rows
                records.append(_Record(DirectRecord.BUNDLED_ROWS, b"", pack(self.bundled_rows)))
            self._tables += answer.tables
            if answer.files:
                self.has_written = True
                self.unpublished[key] = answer.files
                records.append(_Record(DirectRecord.UNPUBLISHED, key, pack(answer.files)))
            self._remove_split(key, records)
            keys = self._add_splits(rest, records)
            finished = {name for name in files if not self._range_counts[name]}
            rows = ended.delivered + len(ended.failed_rows) + answer.bundled_rows
            self._save(records, ended.write, self._read_files.to_write(files, finished, rows))
        return keys

    def forget_published(self, keys: Sequence[bytes]) -> None:
        with self._threads.changed:
            for key in keys:
                del self.unpublished[key]
            self._save([_Record(DirectRecord.UNPUBLISHED, key, None) for key in keys])

    def _end_rows(self, answer: Answer, *, has_keys: bool = False) -> EndedRows:
        ended = EndedRows(
            job=self._context.id,
            route=self._context.route,
            first_sequence=self.rows,
            delivered=0 if has_keys else answer.delivered,  # the ledger counts rows, and not keys
            failed_rows=[row for row in answer.failures if row.file is not None],
            failed_keys=[row for row in answer.failures if row.file is None],
        )
        if self._traits.first_chunks and self._traits.types.is_known_to_take_tables():
            # An answer's failures get its first sequence numbers, even those that came after a success.
            leading = answer.leading_failures if answer.delivered else len(ended.failed_rows)
            self._traits.first_chunks.add_failures(ended.errors(leading))
        self.rows += ended.delivered + len(ended.failed_rows)
        return ended

    def _add_splits(self, splits: Sequence[InputSplit], records: list[_Record]) -> list[bytes]:
        keys = []
        for split in splits:
            key = os.urandom(8)
            self.splits[key] = split
            self.left_bytes += split.size_bytes
            self._range_counts.update(file_range.name for file_range in split.ranges)
            records.append(_Record(DirectRecord.SPLIT, key, pack(split)))
            keys.append(key)
        return keys

    def _remove_split(self, key: bytes, records: list[_Record]) -> None:
        split = self.splits.pop(key)
        self.left_bytes -= split.size_bytes
        self._range_counts.subtract(file_range.name for file_range in split.ranges)
        records.append(_Record(DirectRecord.SPLIT, key, None))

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
            splits.append(InputSplit(partitions=list(partitions)))
        records = [_Record(DirectRecord.MERGING, b"", NO_TOTAL_PUBLISHED)]
        with self._threads.changed:
            self.is_merging = self.withholds_totals = True
            keys = self._add_splits(splits, records)
            self._save(records)
        return keys

    def release_totals(self) -> None:
        """Let the files be published. From then on, a retry can no longer start the job over."""
        with self._threads.changed:
            if self.withholds_totals and self.unpublished:
                self.withholds_totals = False
                self._save([_Record(DirectRecord.MERGING, b"", b"")])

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
        sent = max(0, sent)  # see `continuation.pin`
        return sent, [_Record._make(row) for row in JobRecords(job, RecordKind.DIRECT).all(tx)]

    def _delete_records(self, tx: Transaction) -> None:
        JobRecords(self._context.id, RecordKind.DIRECT).clear(tx)

    def _save(self, records: list[_Record], *writes: _Write) -> None:
        """Queue a write for the next commit. The caller holds the lock, so writes have the order of the changes."""
        records.append(_Record(DirectRecord.SHARE, b"", b"%.4f" % self.share_done))
        self._outcome_queue.record(Progress(write=partial(self._write, records, writes)))
        self._threads.changed.notify_all()

    def _write(self, records: list[_Record], writes: Sequence[_Write], tx: Transaction) -> None:
        JobRecords(self._context.id, RecordKind.DIRECT).save(tx, records)
        for write in writes:
            write(tx)


def _with_advice(row: FailedRow) -> FailedRow:
    return row if row.unreadable is None else replace(row, unreadable=with_reload_advice(row.unreadable))


def _decode(stored: list[_Record], kind: int, cls: Any) -> dict[bytes, Any]:
    """Return the values of one kind of record, by key."""
    values = {}
    for record in stored:
        if record.kind == kind and record.value is not None:
            values[record.key] = msgspec.msgpack.decode(record.value, type=cls)
    return values


def _in_input_order(splits: dict[bytes, InputSplit]) -> dict[bytes, InputSplit]:
    def first_file(key: bytes) -> int:
        ranges = splits[key].ranges
        return ranges[0].number if ranges else -1

    return {key: splits[key] for key in sorted(splits, key=first_file)}
