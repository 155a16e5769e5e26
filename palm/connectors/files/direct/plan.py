"""The state of a direct job in the journal: its input files, the splits that are left, the files that are committed
but not yet published, and the tables of a map-reduce.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from functools import partial
from math import ceil
from typing import Any, Sequence

import msgspec
from msgspec.structs import replace

from palm.connectors.files.direct.splits import (
    Answer,
    FailedRow,
    FileRange,
    Slice,
    Split,
    WrittenFile,
    WrittenTable,
    version_of,
)
from palm.connectors.files.locations import Location, error_text
from palm.connectors.files.partitions import Partitions
from palm.core.reduction.tables import PARTITIONS
from palm.errors import ConnectorError, JobChanged, MessageFailed, PalmError, ResultRejected, UnreadableRecord
from palm.messaging.message_errors import error_of
from palm.named_jobs.job_types import DIRECT_STAGE
from palm.named_jobs.jobs import DIRECT_REDUCES, DIRECT_SHARE
from palm.named_jobs.progress import Progress
from palm.named_jobs.records import ledger_column_for, pack, pack_error, unpack, unpack_error
from palm.named_jobs.rejections import FAILED_RESULTS_NUMBER, MessageResults, save_failed_results, save_rejections
from palm.named_jobs.sender_context import SenderContext
from palm.named_jobs.streams.tables import StateTable
from palm.ports.journal import Transaction
from palm.wire.source_record import Record

MIN_SPLIT_BYTES, MAX_SPLIT_BYTES = 256 << 10, 64 << 20
"""The least size of a split while the function's speed is unknown, and the largest piece that is cut off a file."""

MAX_SPLIT_FILES = 256
"""The most files in one split. Opening a remote file takes tens of milliseconds."""

MERGE_BYTES = 8 << 20
"""The size of the tables that one split of a map-reduce's second round merges, unless one partition is larger."""

_FILES, _SPLIT, _UNPUBLISHED, _TABLE, _MERGING = range(2, 7)
"""The kinds of record, after `DIRECT_SHARE` and `DIRECT_REDUCES`. They take the place of a window's end."""

_State = tuple[int, bytes, bytes | None]


class Plan:
    """Loads the job's state, and adds splits for the files that it does not have yet. Raises JobChanged if one of its
    files has changed.

    The attributes are ahead of the journal until the next commit. They change only under `SharedState.changed`.

    Attributes:
        splits: The splits that are left, by key.
        unpublished: The files of each answer that have not been published.
        is_merging: Whether the second round of a map-reduce has begun.
        rows: The number of rows that have ended, which is also the sequence number for the next failure.
    """

    def __init__(self, context: SenderContext, location: Location, workers: int) -> None:
        self._context, self._shared, self._location = context, context.shared, location
        self.rows, stored = context.read(self._load)
        if stored and not self.rows:  # nothing has been done, so the files may change
            self._shared.record(Progress(write=self._delete_states))
            stored = []

        def load(kind: int, cls: Any) -> dict[bytes, Any]:
            return {key: msgspec.msgpack.decode(value, type=cls) for found, key, value in stored if found == kind}

        splits = sorted(load(_SPLIT, Split).items(), key=lambda item: [one.number for one in item[1].ranges[:1]])
        self.splits: dict[bytes, Split] = dict(splits)
        self.unpublished: dict[bytes, list[WrittenFile]] = load(_UNPUBLISHED, list[WrittenFile])
        self.left_bytes = sum(split.size_bytes for split in self.splits.values())
        self._tables: list[WrittenTable] = list(load(_TABLE, WrittenTable).values())
        self.is_merging = any(kind == _MERGING for kind, _, _ in stored)
        files: list[FileRange] = load(_FILES, list[FileRange]).get(b"", [])
        self._numbers = {one.name: one.number for one in files}
        self._files = [one for one in files if one.version]  # see `forget_unread`
        new = self.check_files()
        if not (self._files or new):
            missing = location.missing_parent()
            raise ConnectorError(
                f"no file matches {location.url}" + f", because {missing} does not exist" * bool(missing)
            )
        self._files += [] if self.is_merging else new
        self._total_bytes = sum(one.size_bytes for one in self._files)
        self.text_columns = Partitions([one.file for one in self._files]).text_columns
        if new and not self.is_merging:
            split_bytes = max(MIN_SPLIT_BYTES, min(MAX_SPLIT_BYTES, self._total_bytes // (4 * workers)))
            states = [
                (_FILES, b"", pack(self._files)),
                (DIRECT_REDUCES, b"", b"1" if self._shared.is_reducing else None),
            ]
            self.commit(splits=grouped(Split(new), split_bytes), others=states)

    @property
    def share_done(self) -> float:
        return max(0.0, 1 - self.left_bytes / self._total_bytes)

    def _load(self, tx: Transaction) -> tuple[int, list[Any]]:
        query = "SELECT window_end, key, value FROM palm_stream_states WHERE job = ? AND stage = ?"
        [(sent,)] = tx.execute("SELECT sent FROM palm_jobs WHERE id = ?", [self._context.id])
        return sent, tx.execute(query, [self._context.id, DIRECT_STAGE])

    def _delete_states(self, tx: Transaction) -> None:
        tx.execute("DELETE FROM palm_stream_states WHERE job = ? AND stage = ?", [self._context.id, DIRECT_STAGE])

    def check_files(self) -> list[FileRange]:
        """Raise JobChanged if a file has changed, or is gone before it has been read. Returns the new files."""
        try:
            listed = {os.fsencode(file.name): file for file in self._location.matches()}
        except Exception as error:  # every filesystem has its own exceptions
            raise ConnectorError(f"{self._location.url} cannot be read: {error_text(error)}") from error
        with self._shared.changed:
            unfinished = {one.name for split in self.splits.values() for one in split.ranges}
        for one in self._files:
            found = listed.pop(one.name, None)
            if one.name in unfinished if found is None else version_of(found) != one.version:
                change = "was removed" if found is None else "has changed"
                raise JobChanged(f"{one.file} in {self._location.url} {change} since the job listed it: restore it")
        numbered = enumerate(listed.items(), max(self._numbers.values(), default=-1) + 1)
        return [
            FileRange(self._numbers.get(name, number), name, version_of(file), file.size or 0)
            for number, (name, file) in numbered
        ]

    def forget_unread(self, key: bytes) -> None:
        """Drop the files of a split that have not been begun, so that a user can repair them before the next run.

        They stay in the journal without a version, because their numbers decide the order of a map-reduce's values.
        """
        split = self.splits[key]
        unread = [one for one in split.ranges if not (one.start.line or one.stop_line)]
        names, begun = {one.name for one in unread}, [one for one in split.ranges if one not in unread]
        if unread:
            files = [replace(one, version="") if one.name in names else one for one in self._files]
            self.commit(key, [replace(split, ranges=begun)] if begun else [], others=[(_FILES, b"", pack(files))])

    def add_merges(self, workers: int) -> list[bytes]:
        """Add the splits that merge the tables, unless they have been added before. Returns their keys."""
        if self.is_merging:
            return []
        self.is_merging = True
        size_bytes = sum(table.slices[-1].stop for table in self._tables)
        count = min(PARTITIONS, max(ceil(size_bytes / MERGE_BYTES), min(workers, ceil(size_bytes / MIN_SPLIT_BYTES))))
        bounds = [(PARTITIONS * number // count, PARTITIONS * (number + 1) // count) for number in range(count)]
        splits = [Split(partitions=list(range(*pair))) for pair in bounds]
        return self.commit(splits=splits, others=[(_MERGING, b"", b"")])

    def slices_of(self, partitions: list[int]) -> list[list[Slice]]:
        tables = sorted(self._tables, key=lambda table: table.id) if partitions else []
        return [table.slices[partitions[0] : partitions[-1] + 1] for table in tables]

    def commit(
        self,
        ended: bytes | None = None,
        splits: Sequence[Split] = (),
        answer: Answer | None = None,
        *,
        published: Sequence[bytes] = (),
        others: Sequence[_State] = (),
    ) -> list[bytes]:
        """Replace the split with the key `ended` by `splits`, and forget the files that have been published. Queues
        the change for the next commit, with the records `others`. Returns the keys of the new splits.
        """
        answer = answer or Answer()
        added = {os.urandom(8): split for split in splits}
        states: list[_State] = [*others, *((_SPLIT, key, pack(split)) for key, split in added.items())]
        states += [(_UNPUBLISHED, key, None) for key in published]
        states += [(_TABLE, table.id.encode(), pack(table)) for table in answer.tables]
        rows = [row for row in answer.failures if row.file is not None]
        keys = [row for row in answer.failures if row.file is None]
        with self._shared.changed:
            first, delivered = self.rows, answer.delivered
            if ended is not None:
                old = self.splits.pop(ended)
                self.left_bytes -= old.size_bytes
                delivered = 0 if old.partitions else delivered  # the ledger counts rows, and not keys
                states.append((_SPLIT, ended, None))
                if answer.files:
                    self.unpublished[ended] = answer.files
                    states.append((_UNPUBLISHED, ended, pack(answer.files)))
            for key in published:
                del self.unpublished[key]
            self.splits |= added
            self._tables += answer.tables
            self.left_bytes += sum(split.size_bytes for split in splits)
            self.rows += delivered + len(rows)
            states.append((DIRECT_SHARE, b"", b"%.4f" % self.share_done))
            write = partial(self._write, states, first, delivered, rows, keys)
            self._shared.record(Progress(write=write))
            self._shared.changed.notify_all()
        return list(added)

    def _write(
        self,
        states: list[_State],
        first: int,
        delivered: int,
        rows: list[FailedRow],
        keys: list[FailedRow],
        tx: Transaction,
    ) -> None:
        job = self._context.id
        StateTable(job, DIRECT_STAGE).save(tx, states)
        counts = self._write_failures(tx, first, rows) if rows else Counter[str]()
        if errors := [(row.id, self._error_of(row, None)) for row in keys if not row.rejected]:
            save_failed_results(tx, job, [*load_failed_keys(job, tx), *errors])
            # As in an ordinary reduction, no row counts as delivered unless every key has a result.
            tx.execute("UPDATE palm_jobs SET delivered = 0 WHERE id = ?", [job])
        for row in keys:
            for sink, reason in row.rejected.items():
                rejection = MessageResults(None, row.id, row.payload), ResultRejected(reason)
                save_rejections(tx, job, sink, [rejection], False)
        tx.execute(
            "UPDATE palm_jobs SET sent = sent + ?, delivered = delivered + ?, failed = failed + ?, "
            "expired = expired + ?, dead_lettered = dead_lettered + ? WHERE id = ?",
            [delivered + len(rows), delivered, counts["failed"], counts["expired"], counts["dead_lettered"], job],
        )

    def _write_failures(self, tx: Transaction, first: int, rows: list[FailedRow]) -> Counter[str]:
        """Store rows as a chunk of inputs that have all failed, so that they are listed and retried like any others."""
        job, numbered = self._context.id, dict(enumerate(rows, first))
        ids, data = pack([row.id for row in rows]), pack(("", [row.payload for row in rows]))
        tx.execute(
            "INSERT INTO palm_inputs VALUES (?, ?, ?, ?, ?, ?)", [job, first, first + len(rows), time.time(), ids, data]
        )
        records = {sequence: Record(file=row.file, line=row.line) for sequence, row in numbered.items()}
        tx.execute("INSERT INTO palm_input_records VALUES (?, ?, ?)", [job, first, pack(records)])
        failures = []
        for sequence, row in numbered.items():
            error, state = self._error_of(row, sequence), "failed" if row.unreadable is None else "final"
            failures.append((job, sequence, state, ledger_column_for(error), pack_error(error)))
        tx.executemany("INSERT INTO palm_failures VALUES (?, ?, ?, ?, ?)", failures)
        # A retry of a row that has results goes only to the sinks that have rejected them.
        if rejected := {sequence: row.rejected for sequence, row in numbered.items() if row.rejected}:
            results = pack((list(rejected), [()] * len(rejected)))
            tx.execute("INSERT INTO palm_results VALUES (?, ?, 0, ?)", [job, first, results])
            pairs = [(job, sequence, sink) for sequence, reasons in rejected.items() for sink in reasons]
            tx.executemany("INSERT INTO palm_rejections VALUES (?, ?, ?)", pairs)
        return Counter(failure[3] for failure in failures)

    def _error_of(self, row: FailedRow, sequence: int | None) -> PalmError:
        error: PalmError
        if row.failed is not None:
            error = error_of(sequence or 0, row.failed.status, row.failed.failure, self._context.route)
        elif row.rejected:
            error = ResultRejected(next(iter(row.rejected.values())))
        else:
            error = UnreadableRecord(row.unreadable)
        if isinstance(error, MessageFailed):
            error.sequence = sequence
        return error


def load_failed_keys(job: int, tx: Transaction) -> list[tuple[str, PalmError]]:
    rows = tx.execute("SELECT data FROM palm_emitted WHERE job = ? AND number = ?", [job, FAILED_RESULTS_NUMBER])
    return [(id, unpack_error(error)) for (data,) in rows for id, error, _ in unpack(data)]


def grouped(split: Split, split_bytes: int) -> list[Split]:
    """Divide a split's ranges into groups of at most `split_bytes`. A larger range stays alone, for a worker to cut.

    A group has only consecutive files, because a map-reduce folds it into one table.
    """
    groups, size_bytes = list[list[FileRange]](), 0
    for one in split.ranges:
        is_next = bool(groups) and one.number == groups[-1][-1].number + 1
        if not is_next or size_bytes + one.size_bytes > split_bytes or len(groups[-1]) == MAX_SPLIT_FILES:
            groups.append([])
            size_bytes = 0
        groups[-1].append(one)
        size_bytes += one.size_bytes
    return [replace(split, ranges=group) for group in groups]
