"""Warns if the first chunks of a table job all fail, because the journal would grow as large as the job's input."""

from __future__ import annotations

import shlex
from typing import Iterable, Mapping

from palm.errors import PalmError, UnreadableRecord
from palm.named_jobs.job_types import JobTypes
from palm.ports.journal import Row, Statement

FIRST_CHUNKS = 20

MAX_SEQUENCE = 4096
"""How many messages are watched. Each unreadable row between the chunks is a message too."""


class FirstChunks:
    """The failures among a job's first messages. Any thread may add them, in any order, and more than once.

    Args:
        source: The description of the job's source.
        stored: The rows of `first_failures_query`.
    """

    def __init__(self, job_name: str, source: str, types: JobTypes, stored: Iterable[Row]) -> None:
        self._job_name = job_name
        self._source = source
        self._types = types
        self._is_chunk = {sequence: state != "final" for sequence, state in stored}
        """For each message that has failed, whether it is a chunk, as opposed to an unreadable row."""

    def add_failures(self, errors: Mapping[int, PalmError]) -> None:
        """Note the errors of messages, by their sequence numbers."""
        if not self._types.is_known_to_take_tables():
            return
        watched = sorted(sequence for sequence in errors if sequence < MAX_SEQUENCE)
        for sequence in watched:
            self._is_chunk[sequence] = not isinstance(errors[sequence], UnreadableRecord)
        chunks = [sequence for sequence in watched if self._is_chunk[sequence]]
        if chunks and self._count_leading_failures() >= FIRST_CHUNKS:
            self._warn(errors[chunks[0]])

    def _count_leading_failures(self) -> int:
        chunks = sequence = 0
        while sequence in self._is_chunk:
            chunks += self._is_chunk[sequence]
            sequence += 1
        return chunks

    def _warn(self, error: PalmError) -> None:
        self._types.warnings.warn(
            "first chunks failed",
            "",
            f"the first {FIRST_CHUNKS} chunks of {self._source} have all failed: "
            f"{error!s:.1000}. The job continues, but failed chunks are stored in the journal, which can outgrow the "
            f"input: stop the job, fix the cause, run `palm jobs retry {shlex.quote(self._job_name)}`, and start it "
            "again",
        )


def first_failures_query(job: int) -> Statement:
    return "SELECT sequence, state FROM palm_failures WHERE job = ? AND sequence < ?", [job, MAX_SEQUENCE]
