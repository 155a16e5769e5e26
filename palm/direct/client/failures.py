"""Stores the counts and failures of an answer in the tables of named jobs.

Failed rows become inputs that have failed, so that they are listed and retried like those of an ordinary job.
"""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import dataclass

from palm.core.route import Route
from palm.direct.messages import FailedRow
from palm.errors import MessageFailed, PalmError, ResultRejected, UnreadableRecord
from palm.messaging.message_errors import error_of
from palm.named_jobs.records import ledger_column_for, pack, pack_error
from palm.named_jobs.rejections import MessageResults, load_failed_keys, save_failed_results, save_rejections
from palm.ports.journal import Transaction
from palm.wire.source_record import Record


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedRows:
    """The rows of one answer.

    Attributes:
        job: The job's key in the journal's tables.
        first_sequence: The sequence number for the first failed row.
        failed_keys: The keys of a map-reduce that have failed. The ledger does not count them.
    """

    job: int
    route: Route
    first_sequence: int
    delivered: int
    failed_rows: list[FailedRow]
    failed_keys: list[FailedRow]

    def write(self, tx: Transaction) -> None:
        counts = Counter[str]()
        if self.failed_rows:
            rows = dict(enumerate(self.failed_rows, self.first_sequence))
            self._write_inputs(tx, rows)
            counts = self._write_failures(tx, rows)
            self._write_rejections(tx, rows)
        self._write_failed_keys(tx)
        sent = self.delivered + len(self.failed_rows)
        tx.execute(
            "UPDATE palm_jobs SET sent = sent + ?, delivered = delivered + ?, failed = failed + ?, "
            "expired = expired + ?, dead_lettered = dead_lettered + ? WHERE id = ?",
            [sent, self.delivered, counts["failed"], counts["expired"], counts["dead_lettered"], self.job],
        )

    def errors(self, count: int) -> dict[int, PalmError]:
        """Return the errors of the first `count` failed rows, by sequence number."""
        rows = enumerate(self.failed_rows[:count], self.first_sequence)
        return {sequence: self._error_of(row, sequence) for sequence, row in rows}

    def _write_inputs(self, tx: Transaction, rows: dict[int, FailedRow]) -> None:
        first = self.first_sequence
        ids = pack([row.id for row in rows.values()])
        data = pack(("", [row.payload for row in rows.values()]))
        tx.execute(
            "INSERT INTO palm_inputs VALUES (?, ?, ?, ?, ?, ?)",
            [self.job, first, first + len(rows), time.time(), ids, data],
        )
        records = {sequence: Record(file=row.file, line=row.line) for sequence, row in rows.items()}
        tx.execute("INSERT INTO palm_input_records VALUES (?, ?, ?)", [self.job, first, pack(records)])

    def _write_failures(self, tx: Transaction, rows: dict[int, FailedRow]) -> Counter[str]:
        """Return the number of rows for each column of the ledger."""
        counts = Counter[str]()
        failures = []
        for sequence, row in rows.items():
            error = self._error_of(row, sequence)
            column = ledger_column_for(error)
            state = "failed" if row.unreadable is None else "final"  # a retry cannot read the row either
            failures.append((self.job, sequence, state, column, pack_error(error)))
            counts[column] += 1
        tx.executemany("INSERT INTO palm_failures VALUES (?, ?, ?, ?, ?)", failures)
        return counts

    def _write_rejections(self, tx: Transaction, rows: dict[int, FailedRow]) -> None:
        """Record the rows that have results, so that a retry goes only to the sinks that have rejected them."""
        sequences = [sequence for sequence, row in rows.items() if row.rejected]
        if not sequences:
            return
        results = pack((sequences, [()] * len(sequences)))
        tx.execute("INSERT INTO palm_results VALUES (?, ?, 0, ?)", [self.job, self.first_sequence, results])
        rejections = []
        for sequence in sequences:
            rejections += [(self.job, sequence, sink) for sink in rows[sequence].rejected]
        tx.executemany("INSERT INTO palm_rejections VALUES (?, ?, ?)", rejections)

    def _write_failed_keys(self, tx: Transaction) -> None:
        errors = [(key.id, self._error_of(key, None)) for key in self.failed_keys if not key.rejected]
        if errors:
            save_failed_results(tx, self.job, [*load_failed_keys(self.job, tx), *errors])
            # As in an ordinary reduction, no row counts as delivered unless every key has a result.
            tx.execute("UPDATE palm_jobs SET delivered = 0 WHERE id = ?", [self.job])
        for key in self.failed_keys:
            for sink, reason in key.rejected.items():
                rejection = MessageResults(None, key.id, key.payload), ResultRejected(reason)
                save_rejections(tx, self.job, sink, [rejection], False)

    def _error_of(self, row: FailedRow, sequence: int | None) -> PalmError:
        error: PalmError
        if row.failed is not None:
            error = error_of(sequence or 0, row.failed.status, row.failed.failure, self.route)
        elif row.rejected:
            error = ResultRejected(next(iter(row.rejected.values())))
        else:
            error = UnreadableRecord(row.unreadable)
        if isinstance(error, MessageFailed):
            error.sequence = sequence
        return error
