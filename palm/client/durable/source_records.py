"""Keeps the `Record` of each message of a named job, without an object for every line of a file.

Records are held in a mapping from sequence numbers, in ascending order. A message without an entry has the record of
the message before it, one line later.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import Mapping, Sequence

from palm.wire.source_record import NO_RECORD, Record, lines_later

Records = Mapping[int, Record]


def records_of(records: Records, sequences: Sequence[int]) -> list[Record]:
    """Return the record of each of these messages."""
    starts, found = list(records), []
    for sequence in sequences:
        index = bisect_right(starts, sequence) - 1
        found.append(NO_RECORD if index < 0 else lines_later(records[starts[index]], sequence - starts[index]))
    return found


def select_records(records: Records, sequences: Sequence[int]) -> Records:
    """Return the entries that these messages need."""
    if not records:
        return records
    if isinstance(sequences, range):
        sequences = [*sequences[:1], *filter(sequences[1:].__contains__, records)]
    return dict(zip(sequences, records_of(records, sequences), strict=True))
