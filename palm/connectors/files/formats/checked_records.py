"""Prepares the records that a worker has parsed for its function, as the client does for single rows."""

from __future__ import annotations

from typing import Container, Sequence

import msgspec

from palm.connectors.files.formats.block import ColumnRows
from palm.named_jobs.checked_payloads import check_payloads
from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.row_values import TIME_KINDS, count_decimals
from palm.named_jobs.unreadable import Unreadable
from palm.payloads.column_types import kind_of, scalars_in


def checked_records(
    records: Sequence[bytes | Unreadable], max_bytes: int, types: JobTypes, declared: Container[str]
) -> Sequence[bytes | Unreadable]:
    """Replace each record that the function cannot receive with the reason. `declared` has the keys of `types=`."""
    if isinstance(records, ColumnRows):
        if not _may_be_misread(records, types, declared):
            return records
        records = list(records)
    payloads, _, reasons = check_payloads(records, max_bytes, types)
    checked = list[bytes | Unreadable](payloads)
    for index, reason in reasons.items():
        checked[index] = Unreadable(reason, payloads[index])
    return checked


def _may_be_misread(records: ColumnRows, types: JobTypes, declared: Container[str]) -> bool:
    """Whether a time may have nanoseconds, or the option `types` may have given a column another encoding."""
    hinted = types.payload() or {}
    for name, cells in zip(records.names, records.columns, strict=True):
        kinds = set(map(kind_of, scalars_in(hinted[name].type))) if name in hinted else set()
        if name in declared and not kinds <= {"bool", "int64", "double", "string"}:
            return True
        if name in records.decoded:  # the parser has looked for nanoseconds
            continue
        if kinds & TIME_KINDS and count_decimals(msgspec.json.encode(list(filter(None, cells)))) > 6:
            return True
    return False
