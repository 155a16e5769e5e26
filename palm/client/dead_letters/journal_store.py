"""Saves dead letters in the configured journal database, so that they survive the loss of a container's local disk."""

from __future__ import annotations

import json
import logging
from contextlib import closing
from functools import cached_property
from typing import Sequence

from palm.client.dead_letters.file_store import MAX_LETTERS, DeadLetter, DeadLetterStore, LetterRow, StoredDeadLetter
from palm.errors import PalmError
from palm.ports.journal import Journal

FILE_ID_OFFSET = 1_000_000_000
"""An offset that is added to the ids of dead letters in the local file, so that they cannot collide with ids in the
journal.
"""


class JournalDeadLetterStore(DeadLetterStore):
    """The dead letters in a journal, together with those in the local file.

    The local file contains the dead letters that were saved before a journal was configured, and those that could not
    be written to the journal.
    """

    def __init__(self, url: str, folder: str, namespace: str, *, max_letters: int = MAX_LETTERS) -> None:
        super().__init__(folder, namespace, max_letters=max_letters)
        self._url = url

    @cached_property
    def _journal(self) -> Journal:
        from palm.journal.urls import open_journal  # most clients never have a dead letter

        return open_journal(self._url)

    @property
    def location(self) -> str:
        return f"the journal {self._journal.url}"

    def version(self) -> object:
        with self._journal.transaction(read_only=True) as tx:
            sql = "SELECT COUNT(*), MAX(id) FROM palm_dead_letters WHERE namespace = ?"
            return super().version(), tx.execute(sql, [self._namespace])

    def _write(self, rows: Sequence[LetterRow]) -> None:
        try:
            with closing(self._journal) as journal, journal.transaction() as tx:
                tx.executemany(
                    "INSERT INTO palm_dead_letters (at, namespace, client, job, sequence, route, evidence, payload) "
                    "VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
                    [(*head, evidence.replace("\0", "\\0"), payload) for *head, evidence, payload in rows],
                )
                tx.execute(
                    "DELETE FROM palm_dead_letters WHERE id IN (SELECT id FROM (SELECT id, COUNT(*) OVER newer AS "
                    "letters, SUM(LENGTH(payload)) OVER newer AS size FROM palm_dead_letters WHERE namespace = ? "
                    "WINDOW newer AS (ORDER BY id DESC)) AS totals WHERE letters > ? OR size > ?)",
                    [self._namespace, self._max_letters, self._max_bytes],
                )
        except PalmError as error:
            logging.getLogger("palm.client").warning("saving %d dead letters in %s: %s", len(rows), self.path, error)
            super()._write(rows)

    def remove(self, ids: Sequence[int]) -> int:
        count = super().remove([id - FILE_ID_OFFSET for id in ids if id > FILE_ID_OFFSET])
        with self._journal.transaction() as tx:
            sql = "DELETE FROM palm_dead_letters WHERE id = ? AND namespace = ? RETURNING id"
            return count + sum(len(tx.execute(sql, [id, self._namespace])) for id in ids if id < FILE_ID_OFFSET)

    def _select(self, with_payloads: bool, letter_id: int | None = None) -> list[StoredDeadLetter]:
        in_file = super()._select(with_payloads, None if letter_id is None else letter_id - FILE_ID_OFFSET)
        with self._journal.transaction(read_only=True) as tx:
            rows = tx.execute(
                f"SELECT id, at, client, job, sequence, route, evidence, {'payload' if with_payloads else 'NULL'}, "
                "LENGTH(payload) FROM palm_dead_letters WHERE namespace = ? AND id BETWEEN ? AND ? ORDER BY id",
                [self._namespace, letter_id or 0, letter_id or FILE_ID_OFFSET],
            )
        return [stored._replace(id=stored.id + FILE_ID_OFFSET) for stored in in_file] + [
            StoredDeadLetter(
                id,
                at,
                self._namespace,
                client,
                job,
                DeadLetter(sequence, data or b"", json.loads(route), evidence),
                size,
            )
            for id, at, client, job, sequence, route, evidence, data, size in rows
        ]
