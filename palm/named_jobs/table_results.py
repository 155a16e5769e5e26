"""Compresses the tables that a job writes to files as rows, because the journal stores each result twice.

Any other sink receives a result's own bytes, so a job that has one must leave them unchanged.
"""

from __future__ import annotations

from typing import Sequence

from palm.named_jobs.connector import FileConnector, Sink
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.progress import Ending
from palm.payloads.table_codec import compress_stream

MIN_COMPRESSED_BYTES = 256 << 10
"""Decoding a smaller table would cost more than the journal saves."""

MAX_COMPRESSION_RATIO = 8
"""A sink expands all results of a write at once, and the limit of a write counts their stored size. A table that
shrinks by more than this therefore stays as it is.
"""


def writes_tables_as_rows(types: JobTypes, sinks: Sequence[Sink]) -> bool:
    """Whether the function returns tables or arrays, and all of these open sinks turn them into rows."""
    if not sinks or not types.returns_tables():
        return False
    return all(isinstance(sink, FileConnector) and sink.writes_rows for sink in sinks)


def compress_tables(ending: Ending) -> Ending:
    if isinstance(ending, bytes):
        return _compress_if_large(ending)
    if isinstance(ending, tuple):
        return tuple(map(_compress_if_large, ending))
    return ending


def _compress_if_large(result: bytes) -> bytes:
    if len(result) < MIN_COMPRESSED_BYTES:
        return result
    compressed = compress_stream(result)
    if len(result) > MAX_COMPRESSION_RATIO * len(compressed):
        return result
    return compressed
