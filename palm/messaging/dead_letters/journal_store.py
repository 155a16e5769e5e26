"""Saves dead letters in the configured journal database, so that they survive the loss of a container's local disk."""

from __future__ import annotations

import logging
import os
from contextlib import closing, suppress
from functools import cached_property
from typing import Sequence

from palm.core.message import StageInput
from palm.errors import BadRequest, PalmError
from palm.messaging.dead_letters.file_store import (
    COLUMNS,
    INPUTS,
    MAX_LETTERS,
    DeadLetterStore,
    LetterRow,
    StoredDeadLetter,
    insert_statement,
    orphan_deletion,
    read_inputs,
    stored_letter,
)
from palm.ports.journal import Journal, Transaction, confirmed_reads, timed_transaction

FILE_ID_OFFSET = 1_000_000_000
"""An offset that is added to the ids of dead letters in the local file, so that they cannot collide with ids in the
journal.
"""

WRITE_TIMEOUT_S = 10.0
"""How long a save waits for a silent journal before it uses the local file. The process cannot exit until then."""

_HAS_HEADERS = {
    "sqlite": "SELECT 1 FROM pragma_table_info('palm_dead_letters') WHERE name = 'headers'",
    "postgresql": "SELECT 1 FROM pg_attribute WHERE attrelid = 'palm_dead_letters'::regclass AND attname = 'headers'",
}
"""The column `headers` is added for the first letter that has headers, because a role may lack the right to add it."""


class JournalDeadLetterStore(DeadLetterStore):
    """The dead letters in a journal, together with those in the local file.

    The local file contains the dead letters that were saved before a journal was configured, and those that could not
    be written to the journal.
    """

    def __init__(self, journal: str | Journal, folder: str, namespace: str, *, max_letters: int = MAX_LETTERS) -> None:
        super().__init__(folder, namespace, max_letters=max_letters)
        self._source = journal

    @cached_property
    def _journal(self) -> Journal:
        from palm.journal.urls import open_journal  # most clients never have a dead letter

        return open_journal(self._source) if isinstance(self._source, str) else self._source

    @property
    def location(self) -> str:
        return f"the journal {self._journal.url}"

    @property
    def command_options(self) -> dict[str, str]:
        return {} if self._source == os.environ.get("PALM_JOURNAL") else {"journal": self._journal.url}

    def version(self) -> object:
        with timed_transaction(self._journal, None, read_only=True) as tx:
            sql = "SELECT COUNT(*), MAX(id) FROM palm_dead_letters WHERE namespace = ?"
            return super().version(), tx.execute(sql, [self.namespace])

    def _write(self, rows: Sequence[LetterRow]) -> None:
        try:
            with closing(self._journal) as journal, timed_transaction(journal, WRITE_TIMEOUT_S) as tx:
                needs_headers = any(row[-1] != "{}" for row in rows)
                if needs_headers and not self._has_headers(tx):
                    if_missing = "IF NOT EXISTS" if journal.dialect == "postgresql" else ""  # writers can overlap there
                    tx.execute(f"ALTER TABLE palm_dead_letters ADD COLUMN {if_missing} headers TEXT")
                storable = [(*row[:6], row[6].replace("\0", "\\0"), *row[7:]) for row in rows]
                columns = COLUMNS if needs_headers else COLUMNS[:-1]
                sql = insert_statement("palm_dead_letters", columns)
                tx.executemany(sql, [row[: len(columns)] for row in storable])
                tx.execute(
                    "DELETE FROM palm_dead_letters WHERE id IN (SELECT id FROM (SELECT id, "
                    "COUNT(*) FILTER (WHERE namespace = ?) OVER newer AS letters, "
                    "SUM(LENGTH(payload)) OVER newer AS size FROM palm_dead_letters WHERE namespace IN (?, ?) "
                    "WINDOW newer AS (ORDER BY id DESC)) AS totals WHERE letters > ? OR size > ?)",
                    [self.namespace, self.namespace, self.namespace + INPUTS, self._max_letters, self._max_bytes],
                )
        except PalmError as error:
            logging.getLogger("palm.client").warning("saving %d dead letters in %s: %s", len(rows), self.path, error)
            super()._write(rows)

    def get(self, ids: Sequence[int]) -> list[StoredDeadLetter]:
        with suppress(BadRequest):
            return super().get(ids)
        with confirmed_reads():  # a server that is behind may lack the letter
            return super().get(ids)

    def stage_inputs(self, letters: Sequence[StoredDeadLetter]) -> dict[int, StageInput]:
        with timed_transaction(self._journal, None, read_only=True) as tx:
            in_journal = read_inputs(tx.execute, "palm_dead_letters", self.namespace, letters)
        return super().stage_inputs(letters) | in_journal

    def delete(self, ids: Sequence[int]) -> int:
        count = super().delete([id - FILE_ID_OFFSET for id in ids if id > FILE_ID_OFFSET])
        with timed_transaction(self._journal, None) as tx:
            sql = "DELETE FROM palm_dead_letters WHERE id = ? AND namespace = ? RETURNING id"
            count += sum(len(tx.execute(sql, [id, self.namespace])) for id in ids if id < FILE_ID_OFFSET)
        return count

    def clean_up(self) -> None:
        super().clean_up()
        with timed_transaction(self._journal, None) as tx:
            tx.execute(*orphan_deletion("palm_dead_letters", self.namespace))

    def _select(self, with_payloads: bool, letter_id: int | None = None) -> list[StoredDeadLetter]:
        in_file = super()._select(with_payloads, None if letter_id is None else letter_id - FILE_ID_OFFSET)
        with timed_transaction(self._journal, None, read_only=True) as tx:
            payload, headers = "payload" if with_payloads else "NULL", "headers" if self._has_headers(tx) else "NULL"
            rows = tx.execute(
                f"SELECT id, at, namespace, client, job, sequence, route, evidence, {payload}, LENGTH(payload), "
                f"{headers} FROM palm_dead_letters WHERE namespace = ? AND id BETWEEN ? AND ? ORDER BY id",
                [self.namespace, letter_id or 0, letter_id or FILE_ID_OFFSET],
            )
        return [stored._replace(id=stored.id + FILE_ID_OFFSET) for stored in in_file] + list(map(stored_letter, rows))

    def _has_headers(self, tx: Transaction) -> bool:
        return bool(tx.execute(_HAS_HEADERS[self._journal.dialect]))
