"""`RowOrder` makes a keyed sink end as if the job's results had been written in the order of the source."""

from __future__ import annotations

import zlib
from contextlib import nullcontext
from hashlib import blake2b
from operator import itemgetter
from typing import Any, Sequence

from palm.named_jobs.connector import JobContext
from palm.named_jobs.job_types import ROW_ORDER_STAGE
from palm.named_jobs.records import pack, unpack
from palm.named_jobs.streams.tables import StateTable
from palm.ports.journal import Transaction

Cells = dict[str, Any]


class RowOrder:
    """Orders the rows of one write to a table or topic.

    Results arrive in any order, and a retried message can arrive days later. For each key, the journal therefore
    records which message has last set each column. The methods take the journal's transaction if one is open.
    """

    def __init__(self, job: JobContext, sink: str) -> None:
        self._journal = job.journal
        self._states = StateTable(job.id, ROW_ORDER_STAGE)
        self._sink = zlib.crc32(ascii(sink).encode())
        self._sequences: dict[tuple[int, bytes], dict[str, int]] = {}

    def arrange(
        self, tx: Transaction | None, rows: list[Cells], sequences: Sequence[int], key: list[str]
    ) -> list[tuple[Cells, dict[str, int]]]:
        """Return the rows in source order, each with the columns that a later message has already set, and that
        message's sequence number.
        """
        keys = [(self._sink, blake2b(ascii(itemgetter(*key)(row)).encode(), digest_size=16).digest()) for row in rows]
        with nullcontext(tx) if tx else self._journal.transaction(read_only=True) as open_tx:
            stored = self._states.load(open_tx, set(keys))
        self._sequences = {state_key: unpack(value) for state_key, value in stored.items() if value}
        arranged = []
        for sequence, state_key, row in sorted(zip(sequences, keys, rows, strict=True), key=itemgetter(0)):
            latest = self._sequences.setdefault(state_key, {})
            kept = {name: latest[name] for name in row if latest.get(name, sequence) > sequence}
            latest.update((name, sequence) for name in row if name not in kept and name not in key)
            arranged.append((row, kept))
        return arranged

    def save(self, tx: Transaction | None) -> None:
        """Record that the arranged rows have been written."""
        if self._sequences:
            with nullcontext(tx) if tx else self._journal.transaction() as open_tx:
                self._states.save(open_tx, [(*key, pack(latest)) for key, latest in self._sequences.items()])
