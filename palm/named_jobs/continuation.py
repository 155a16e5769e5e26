"""Hands an incremental job's finished files over to a new job, for `Files(..., continues=)`.

The handover is part of the new job's first claim. It locks the earlier job's row, as that job's own claims do, so
either a run of the earlier job comes first and the new job is refused, or the run finds that it has been continued.

Releases up to 0.8.0 must run neither job, and refuse one whose source has another description. They make an exception
for a job that has sent nothing, which they would create again without its finished files. Such a job is therefore
*pinned*: its column `sent` has -1 in place of 0.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Callable, Sequence

from palm.errors import BadRequest, did_you_mean
from palm.named_jobs.azure_containers import container_in
from palm.named_jobs.connector import Connector, Continues
from palm.named_jobs.data_warnings import DataWarnings
from palm.named_jobs.incremental_runs import record_finish
from palm.named_jobs.job_records import JobRecords, has_key_sql
from palm.named_jobs.jobs import CONTINUED_SUFFIX, JobInfo, find_job
from palm.named_jobs.merge import Merge
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction

NEW_FOLDER = "start a new job in a new folder"

MOVE_FILE_AWAY = (
    "If a file stops the job, for example with a renamed column, move that file away for one run with the former "
    "settings, and put it back for the new job"
)

_LOCK_FINISHED = "UPDATE palm_jobs SET retries = retries WHERE state = 'finished'"
"""With its condition, this statement does not wait for the commit of a running job, whose process may be frozen."""


@dataclass(frozen=True, slots=True)
class Inheritance:
    """The records that a job gets from the jobs before it.

    Attributes:
        roots: The root of each earlier job's source, by the job's token.
        files: The records of the finished files, by their keys.
        floats: The records of the kind `EARLIER_FLOATS`, which a job's sinks write when they first open.
    """

    roots: dict[str, str]
    files: dict[bytes, bytes]
    floats: Sequence[tuple[int, bytes, bytes]] = ()

    def save(self, tx: Transaction, job: int) -> None:
        roots = [(0, token.encode(), root.encode(errors="surrogatepass")) for token, root in self.roots.items()]
        JobRecords(job, RecordKind.EARLIER_JOBS).save(tx, roots)
        JobRecords(job, RecordKind.FINISHED_FILES).save(tx, [(0, key, value) for key, value in self.files.items()])
        JobRecords(job, RecordKind.EARLIER_FLOATS).save(tx, self.floats)
        pin(tx, job)


def continues_of(source: object) -> Continues | None:
    return source._palm_continues if isinstance(source, Connector) else None


def is_continued(job: JobInfo) -> bool:
    return job.source.endswith(CONTINUED_SUFFIX)


def check_request(name: str, source: object) -> None:
    """Raise BadRequest if the source has `continues`, and the other arguments of the run rule that out."""
    if isinstance(source, Merge) and any(map(continues_of, source.sources.values())):
        raise BadRequest(f"continues= cannot be used in a Merge: omit it, and {NEW_FOLDER}")
    continues = continues_of(source)
    if continues is None:
        return
    if name == continues.name:
        raise BadRequest(f"the job {name!r} cannot continue itself: give it a new name, such as {name + '-2'!r}")


def take_over(tx: Transaction, namespace: str, continues: Continues, root: str) -> Inheritance:
    """Mark the earlier job as continued, and return its records. `root` is that of the new job's source.

    Raises BadRequest if the job cannot be continued.
    """
    earlier = _lock_finished(tx, namespace, continues.name)
    _check_earlier(tx, namespace, earlier)
    earlier_root, files = continues.export_files(tx, earlier.id, earlier.source)
    _check_container(earlier, continues)
    _check_roots(earlier.name, [earlier_root], root)
    if not is_continued(earlier):  # otherwise its successor has been deleted
        tx.defer("UPDATE palm_jobs SET source = source || ? WHERE id = ?", [CONTINUED_SUFFIX, earlier.id])
    pin(tx, earlier.id)
    return Inheritance(load_roots(tx, earlier.id) | {earlier.token: earlier_root}, files)


def carry_over(tx: Transaction, job: JobInfo, continues: Continues, root: str) -> Inheritance:
    """Return the inheritance of a job that has sent nothing and is created again with corrected settings."""
    roots = load_roots(tx, job.id)
    _check_container(job, continues)
    _check_roots(continues.name, list(roots.values()), root)
    _, files = continues.export_files(tx, job.id, job.source)
    return Inheritance(roots, files, JobRecords(job.id, RecordKind.EARLIER_FLOATS).all(tx))


def can_recreate(tx: Transaction, job: JobInfo, continues: Continues | None) -> bool:
    """Whether a job that has sent nothing can get other settings without reading another job's files again."""
    if is_continued(job):
        return False
    if continues is not None and continues.is_in(job.source):
        return True
    return not load_roots(tx, job.id)


def load_roots(tx: Transaction, job: int) -> dict[str, str]:
    """Return `Inheritance.roots`."""
    records = JobRecords(job, RecordKind.EARLIER_JOBS).all(tx)
    return {token.decode(): root.decode(errors="surrogatepass") for _, token, root in records}


def find_successor(tx: Transaction, namespace: str, job: JobInfo) -> str | None:
    """Return the name of the newest job that continues this one, directly or through others."""
    continues_it = has_key_sql(RecordKind.EARLIER_JOBS, 0)
    rows = tx.execute(
        f"SELECT name FROM palm_jobs WHERE namespace = ? AND {continues_it} ORDER BY id DESC LIMIT 1",
        [namespace, job.token.encode()],
    )
    return rows[0][0] if rows else None


def load_earlier(
    namespace: str, job: int, continues: Continues, tx: Transaction
) -> tuple[frozenset[str], JobInfo | None]:
    """Return the tokens of all jobs that a job continues, and the last of those jobs unless it has been deleted."""
    tokens = frozenset(load_roots(tx, job))
    earlier = find_job(tx, namespace, continues.name, time.time())
    return tokens, earlier if earlier is not None and earlier.token in tokens else None


def record_idle_run(namespace: str, job: JobInfo, owner: str, tx: Transaction) -> str | None:
    """End a run of a continued job that has nothing to retry, and return the name of its successor."""
    if tx.execute(f"{_LOCK_FINISHED} AND id = ? RETURNING 1", [job.id]):
        record_finish(tx, job.id, owner)
    return find_successor(tx, namespace, job)


def pin(tx: Transaction, job: int) -> None:
    """Keep earlier releases from creating a job again, if it has sent nothing."""
    tx.defer("UPDATE palm_jobs SET sent = -1 WHERE id = ? AND sent = 0", [job])


def write_unpinned(job: int, write: Callable[[Transaction], None], tx: Transaction) -> None:
    """Run a commit, which adds to the column `sent`, for a job that may be pinned."""
    tx.defer("UPDATE palm_jobs SET sent = 0 WHERE id = ? AND sent = -1", [job])
    write(tx)
    pin(tx, job)


def warn_of_failures(earlier: JobInfo, warnings: DataWarnings) -> None:
    failures = earlier.ledger.sent - earlier.ledger.delivered  # includes those that are queued for a retry
    if failures:
        warnings.warn(
            "failures of an earlier job",
            earlier.token,
            f"the earlier job {earlier.name!r} has failed rows ({failures:,} of its messages) that are missing from "
            f"{', '.join(earlier.sinks) or 'its results'}, and deleting that job would lose them: first see `palm jobs "
            "failures`, retry them with `palm jobs retry`, and run that job once more with its own settings",
        )


def _lock_finished(tx: Transaction, namespace: str, name: str) -> JobInfo:
    is_locked = tx.execute(f"{_LOCK_FINISHED} AND namespace = ? AND name = ? RETURNING 1", [namespace, name])
    job = find_job(tx, namespace, name, time.time())
    if job is None:
        known = [known for (known,) in tx.execute("SELECT name FROM palm_jobs WHERE namespace = ?", [namespace])]
        raise _refusal(name, f"the journal has no job of that name{did_you_mean(name, known)}")
    if not is_locked:
        remedy = "run it to its end with its own settings"
        if not job.ledger.sent:  # a misspelt route, for example, with which it could never finish
            remedy = f"correct its settings under the name {name!r}, which is possible until it has read a row"
        raise _refusal(name, f"it has not finished: let it finish, or {remedy}. {MOVE_FILE_AWAY}")
    return job


def _check_earlier(tx: Transaction, namespace: str, job: JobInfo) -> None:
    runs = JobRecords(job.id, RecordKind.INCREMENTAL_RUNS).all_query()
    streams = "SELECT 1 FROM palm_streams WHERE job = ?"
    is_incremental, has_state = tx.execute_batch([runs, (streams, [job.id])])
    if not is_incremental:
        raise _refusal(job.name, f"it is not incremental, and so has no list of its files: {NEW_FOLDER}")
    if has_state:
        raise _refusal(job.name, f"it has keyed state, which would be lost: {NEW_FOLDER}")
    if is_continued(job) and (successor := find_successor(tx, namespace, job)):
        raise _refusal(job.name, f"{successor!r} already continues it: pass continues={successor!r}")


def _check_container(job: JobInfo, continues: Continues) -> None:
    """Compare the part of an Azure URL that the roots lack."""
    known = container_in(job.source)
    if known and continues.container and known != continues.container:
        raise _refusal(
            continues.name,
            f"its files are in the container {known!r}, and not in {continues.container!r}: correct the path, or omit "
            "continues= if all files there are new",
        )


def _check_roots(name: str, earlier_roots: list[str], root: str) -> None:
    if not any(root.startswith(earlier) or earlier.startswith(root) for earlier in earlier_roots):
        raise _refusal(
            name,
            f"files are matched by their full path, and neither its root {earlier_roots[0]} nor the new root {root} "
            "contains the other: correct the path, or omit continues= if all files there are new",
        )


def _refusal(name: str, reason: str) -> BadRequest:
    return BadRequest(f"continues={name!r} cannot be used, because {reason}")
