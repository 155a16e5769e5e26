"""Records which process runs a stream. The column `palm_jobs.owner` has only a random fencing token.

The record names that token too, so it is ignored from another process's claim until that one writes its own.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from palm.messaging.core import ClientCore
from palm.named_jobs.job_records import JobRecords, join_sql
from palm.named_jobs.records import escape_for_storage, pack, unpack
from palm.named_jobs.stored_records import OwnerRecord, RecordKind
from palm.ports.journal import Transaction


class Owner(NamedTuple):
    """The process that runs a job. `client` is the name of its client."""

    host: str
    pid: int
    client: str

    def __str__(self) -> str:
        return f"process {self.pid} on {self.host} (client {self.client})"


def save_owner(job: int, core: ClientCore, tx: Transaction) -> None:
    """Record this process as the owner. `tx` must be its claim or one of its commits."""
    [(token,)] = tx.execute("SELECT owner FROM palm_jobs WHERE id = ?", [job])
    assert core.engine is not None, "a client connects before it claims a job"
    owner = Owner(escape_for_storage(core.engine.host.name), os.getpid(), escape_for_storage(core.world.name))
    JobRecords(job, RecordKind.OWNER).put(tx, pack(OwnerRecord(token, owner)))


def load_owners(tx: Transaction, namespace: str) -> dict[int, Owner]:
    """Return the recorded owners of the jobs that have not been marked as stopped or finished, by job id."""
    records = join_sql(RecordKind.OWNER, "id, owner")
    rows = tx.execute(f"{records} AND namespace = ? AND state = 'running'", [namespace])
    owners = {}
    for job, token, value in rows:
        record = OwnerRecord(*unpack(value))
        if record.token == token:
            owners[job] = Owner(*record.process)
    return owners
