"""The order in which the results of a stream supersede each other.

A result's *rank* is a number that it gets when it leaves the route's last stateful stage. Ranks follow the source,
except that an event which is retried at a stateful stage changes the newest state, and so gets the highest rank.

Results normally reach a sink in the order of their ranks. A result that a later stage or a sink fails on is set aside,
and its rank is stored. From then on, keyed sinks record the rank of each write, so that a retry cannot undo it. A
stream that has never set a result aside pays nothing for this.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Iterable, Mapping, Sequence

from palm.named_jobs.job_records import JobRecords, RecordKey
from palm.named_jobs.queries import Queries
from palm.named_jobs.records import escape_for_storage, pack, unpack
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction

Ranks = int | tuple[int, ...]
"""The rank of a message's only result, or one for each of its results."""

Name = tuple[int | None, str]
"""The sequence number and the id of an event or a result."""

OLDEST = 0
"""The rank of a result that was set aside, if its own rank is unknown."""

RANKS_PER_COMMIT = 1 << 20
"""A run starts its ranks at this multiple of its commit number, which is never used twice."""


def save_ranks(tx: Transaction, job: int, ranks: Mapping[Name, Sequence[int]]) -> None:
    JobRecords(job, RecordKind.RANKS).save(tx, [(*_key_of(name), pack(values)) for name, values in ranks.items()])


def load_ranks(tx: Queries, job: int, names: Iterable[Name]) -> dict[Name, list[int]]:
    keys = {name: _key_of(name) for name in names}
    stored = JobRecords(job, RecordKind.RANKS).load(tx, keys.values())
    return {name: unpack(stored.get(key) or pack([OLDEST])) for name, key in keys.items()}


def has_ranks(job: int, tx: Queries) -> bool:
    return bool(JobRecords(job, RecordKind.RANKS).count(tx, 0, limit=1))


def _key_of(name: Name) -> RecordKey:
    sequence, id = name
    return 0, blake2b(pack((sequence, escape_for_storage(id))), digest_size=16).digest()
