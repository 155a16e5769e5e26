"""The records that a file's reader returns from one call."""

from __future__ import annotations

from typing import Any, Mapping, NamedTuple, Sequence

from palm.named_jobs.unreadable import Unreadable


class Block(NamedTuple):
    """Consecutive records of a file. `lines` has the line on which each begins, or None if the file is one record."""

    lines: Sequence[Any]
    records: Sequence[bytes | Unreadable]

    @classmethod
    def of(cls, records_by_line: Mapping[Any, bytes | Unreadable]) -> Block:
        return cls(list(records_by_line), list(records_by_line.values()))
