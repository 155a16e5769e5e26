"""Prepares a source's records for the route's first function, in the client or in a worker of a direct job."""

from __future__ import annotations

from typing import Any, NamedTuple, Sequence

from palm.named_jobs.job_types import JobTypes
from palm.named_jobs.records import Snapshot, encode_payloads


class CheckedPayloads(NamedTuple):
    """Encoded records.

    Attributes:
        type_codes: A character for each payload, as from `encode_payloads`.
        reasons: The reason for each payload that cannot be sent, by its index.
    """

    payloads: list[bytes]
    type_codes: str
    reasons: dict[int, str]


def check_payloads(records: Sequence[Any], max_bytes: int, types: JobTypes) -> CheckedPayloads:
    """Encode records, and rewrite the columns that the function would misread."""
    payloads, type_codes, unsendable = encode_payloads(records, max_bytes)
    if Snapshot in map(type, records):
        records = [record.value if type(record) is Snapshot else record for record in records]
    too_precise = types.find_nanoseconds(payloads)
    unreceivable = types.adapt(records, payloads)
    return CheckedPayloads(payloads, type_codes, too_precise | unreceivable | unsendable)
