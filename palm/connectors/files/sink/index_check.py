"""Finds an index with ids or dates that pandas would write, but that a job's results do not bring to its files."""

from __future__ import annotations

from collections import deque
from typing import Any, Sequence

from palm.connectors.files.formats.format_table import FORMATS
from palm.connectors.files.formats.pandas_index import PandasNotes, has_unnamed_ids
from palm.connectors.files.formats.parquet import import_pyarrow
from palm.connectors.files.read_options import Format
from palm.core.text.printable import encodable
from palm.named_jobs.frame_warnings import UNNAMED_INDEX, UNRETURNED_INDEX, Finding
from palm.named_jobs.job_types import JobTypes
from palm.payloads.table_codec import STREAM_PREFIX, read_own_table

MAX_SCHEMAS = 16
"""How many schemas are remembered. A function's results have several, because pandas chooses types by the values."""


class IndexCheck:
    """Checks the first table of each schema that the sink at `url` writes. Decoding all of them again would be slow."""

    def __init__(self, url: str, format: Format, types: JobTypes) -> None:
        self._url = encodable(url)
        self._writes_rows = FORMATS[format].has_rows
        self._types = types
        self._checked: deque[tuple[Any, frozenset[str]]] = deque(maxlen=MAX_SCHEMAS)

    def check(self, results: Sequence[bytes]) -> None:
        """Check results that the sink has accepted, and so found to be valid."""
        if not self._writes_rows or not (self._types.returns_tables() or self._types.is_known_to_take_tables()):
            return
        for result in results:
            if result.startswith(STREAM_PREFIX):
                self._check_table(result)

    def _check_table(self, result: bytes) -> None:
        schema = import_pyarrow().ipc.open_stream(result).schema
        frames = self._types.frames
        index_names = frames.index_names
        if (schema, index_names) in self._checked:
            return
        notes = PandasNotes.of(schema)
        lost = sorted(index_names.difference(schema.names, notes.named_ranges))
        if lost or notes.unnamed_levels or any(values.start for values in notes.unnamed_ranges):
            table = read_own_table(result)
            if not len(table):
                return
            frames.report(Finding(UNRETURNED_INDEX, self._url, name) for name in lost)
            if has_unnamed_ids(table, notes, frames.max_chunk_rows):
                frames.report([Finding(UNNAMED_INDEX, self._url, "")])
        self._checked.append((schema, index_names))
