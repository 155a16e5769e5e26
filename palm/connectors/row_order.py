"""`RowOrder` makes a keyed sink end as if the job's results had been written in the order of the source."""

from __future__ import annotations

import zlib
from contextlib import nullcontext
from hashlib import blake2b
from itertools import chain
from operator import itemgetter
from typing import Any, Sequence

from palm.named_jobs.connector import JobContext
from palm.named_jobs.job_records import JobRecords, RecordKey
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.stored_records import ColumnWriters, RecordKind
from palm.ports.journal import Journal, Row, Statement, Transaction

Cells = dict[str, Any]


class RowOrder:
    """Orders the rows of one write to a table or topic.

    Results arrive in any order, and a retried message can arrive days later. For each key, the journal therefore
    records which message has last set each column. The methods take the journal's transaction if one is open.

    A database may take several spellings for one key, such as `Ann` and `ann`, or `1.0` and `1`. What they have in
    common is the spelling that the table has stored, so a row is recorded under that one as well as under its own.
    """

    def __init__(self, job: JobContext, sink: str) -> None:
        self._job = job
        self._states = JobRecords(job.id, RecordKind.ROW_ORDER)
        self._sink = zlib.crc32(ascii(sink).encode())
        self._latest: dict[RecordKey, ColumnWriters] = {}
        self._writes: list[tuple[int, list[str], set[RecordKey]]] = []
        """For each row, its sequence number, the columns that it sets, and the spellings of its key."""

    def arrange(
        self,
        tx: Transaction | None,
        rows: list[Cells],
        sequences: Sequence[int],
        key: list[str],
        stored_keys: dict[int, Any] | None = None,
    ) -> list[tuple[Cells, dict[str, int]]]:
        """Return the rows in source order, each with the columns that a later message has already set, and that
        message's sequence number. `stored_keys` is as for `add_spellings`.
        """
        self._writes = [
            (sequence, [name for name in row if name not in key], {self._state_key(itemgetter(*key)(row))})
            for sequence, row in zip(sequences, rows, strict=True)
        ]
        self.add_spellings(stored_keys or {})
        all_keys = set(chain.from_iterable(keys for _, _, keys in self._writes))
        stored = self._states.load(tx or _Reads(self._job.journal), all_keys)
        self._latest = {state_key: unpack(value) for state_key, value in stored.items() if value}
        arranged = []
        for index in sorted(range(len(rows)), key=sequences.__getitem__):
            sequence, names, state_keys = self._writes[index]
            kept: dict[str, int] = {}
            for latest in filter(None, map(self._latest.get, state_keys)):
                kept |= {name: latest[name] for name in names if latest.get(name, sequence) > sequence}
            arranged.append((rows[index], kept))
        return arranged

    def add_spellings(self, stored_keys: dict[int, Any]) -> None:
        """Take note of the keys as the table has stored them, by the index of the row that was given to `arrange`."""
        for index, stored_key in stored_keys.items():
            self._writes[index][2].add(self._state_key(stored_key))

    def save(self, tx: Transaction | None) -> None:
        """Record that the arranged rows have been written."""
        for sequence, names, state_keys in self._writes:
            for state_key in state_keys:
                latest = self._latest.setdefault(state_key, {})
                latest |= {name: sequence for name in names if latest.get(name, sequence) <= sequence}
        if self._latest:
            with nullcontext(tx) if tx else self._job.journal.transaction() as open_tx:
                # The next owner may have recorded later writes. The job's own transaction has checked that already.
                if tx is None and self._job.check_owner is not None:
                    self._job.check_owner(open_tx)
                self._states.save(open_tx, [(*key, pack(latest)) for key, latest in self._latest.items()])

    def _state_key(self, key: Any) -> RecordKey:
        return self._sink, blake2b(ascii(key).encode(), digest_size=16).digest()


class _Reads:
    """Implements `Queries` without the two round trips that begin and end a transaction."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def execute(self, sql: str, parameters: Sequence[Any] = ()) -> list[Row]:
        return self.execute_batch([(sql, parameters)])[0]

    def execute_batch(self, statements: Sequence[Statement]) -> list[list[Row]]:
        return self._journal.read(statements)
