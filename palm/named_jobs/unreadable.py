"""`Unreadable`, which a source returns in place of a record that it cannot parse."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Sequence, cast


@dataclass(frozen=True, slots=True)
class Unreadable:
    """A placeholder for a record that the source could not parse. The job counts the record as a failed message and
    continues.

    Attributes:
        reason: The error message, which should say where the record is in the source.
        raw: The unparsed record, which is reported as the payload of the failed outcome.
    """

    reason: str
    raw: bytes = b""


def raw_bytes_of(records: Sequence[bytes | Unreadable]) -> Sequence[bytes]:
    """Replace each `Unreadable` with its `raw` bytes. Usually there is none, which needs no Python code for each."""
    if Unreadable not in map(type, records):
        return cast(Sequence[bytes], records)
    return [record.raw if isinstance(record, Unreadable) else record for record in records]
