"""Tells a named job's client which columns of its results had decimals or times that no type hint describes.

Such a column is text in Parquet, and the client warns of that. It cannot find out by itself, because the JSON of a
decimal is that of a string, and a mark in the result would change bytes that users store, hash and compare. So the
instance sends a `LostTypes` message ahead of the result, once for each column. Losing one costs only the warning.

The client never waits for the message, and does not store it. There is therefore no warning if a resumed job has
only its merge left.

To save time, the worker searches only one result of a batch for each combination of top-level names and classes. It can
therefore miss a rare decimal within a nested list or dict. It does not search pydantic models or attrs classes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from palm.core.effect import Invoke
from palm.core.message import JobId
from palm.payloads.lost_types import MAX_LOST_COLUMNS, ColumnPath, fields_of, lost_types_in
from palm.runtime.user_code.envelope import CURRENT
from palm.wire.metadata import decode_metadata
from palm.wire.monitoring import LostTypes

MAX_REMEMBERED = 1024
"""The limit on remembered shapes of rows, and on jobs. Forgetting them only repeats a search or a message."""


def note_converted(result: Any) -> None:
    """Pass a result to the `LostTypeFinder` of the running function's process. This is an `OnConverted`."""
    work = CURRENT.get()
    if work is not None and work.invocation is not None:
        work.invocation.report_converted(result)


class LostTypeFinder:
    """Examines the results of one process. Its threads need no lock, because a race only repeats a message.

    Attributes:
        send: Sends a message towards its client. Any thread may call it.
    """

    def __init__(self) -> None:
        self.send: Callable[[LostTypes], None] = lambda message: None
        self._shapes: set[int] = set()
        """Only hashes, because the keys of a dict may be data of any size."""
        self._reported: dict[JobId, set[ColumnPath]] = {}

    def examine(self, effect: Invoke, result: Any) -> None:
        header = effect.batch.header
        if not header.metadata:  # it is not a named job
            return
        # A search takes as long as encoding, so each batch has one only for each combination of names and classes.
        row = result if type(result) is dict else fields_of(result)
        shape = hash((effect.invoke_id, *row, *map(type, row.values())))
        if shape in self._shapes:
            return
        if len(self._shapes) >= MAX_REMEMBERED:
            self._shapes.clear()
        self._shapes.add(shape)
        if origin := decode_metadata(header.metadata).origin:
            self._report_new_columns(header.job, origin, row)

    def _report_new_columns(self, job: JobId, origin: str, row: dict[Any, Any]) -> None:
        if job not in self._reported and len(self._reported) >= MAX_REMEMBERED:
            self._reported.clear()
        reported = self._reported.setdefault(job, set())
        columns = []
        for path, lost_type in lost_types_in(row):
            if len(reported) >= MAX_LOST_COLUMNS:
                break
            if path not in reported:
                reported.add(path)
                columns.append((path, lost_type))
        if columns:
            self.send(LostTypes(job.client, origin, columns))
