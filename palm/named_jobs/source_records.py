"""Keeps the `Record` of each message of a named job, without an object for every line of a file.

Records are held in a mapping from sequence numbers, in ascending order. A message without an entry has the record of
the message before it, one line later.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Mapping, Sequence

from palm.wire.source_record import NO_RECORD, Record, lines_later

Records = Mapping[int, Record]


def records_of(records: Records, sequences: Sequence[int]) -> list[Record]:
    """Return the record of each of these messages, whose sequence numbers must be in ascending order."""
    return list(map(lines_later, relative_records_of(records, sequences), sequences))


def relative_records_of(records: Records, sequences: Sequence[int]) -> list[Record]:
    """Like `records_of`, but subtract each message's sequence number from its line. Consecutive lines of a file then
    share one object.
    """
    found, previous = list[Record](), NO_RECORD
    for start, record in records.items():
        found += [previous] * (bisect_left(sequences, start) - len(found))
        previous = lines_later(record, -start)
    return found + [previous] * (len(sequences) - len(found))


def select_records(records: Records, sequences: Sequence[int]) -> Records:
    """Return the entries that these messages need."""
    if not records:
        return records
    if isinstance(sequences, range):
        sequences = [*sequences[:1], *filter(sequences[1:].__contains__, records)]
    return dict(zip(sequences, records_of(records, sequences), strict=True))
