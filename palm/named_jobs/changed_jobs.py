"""The advice that ends a `JobChanged` error.

An incremental job is never advised to replace its output: if its old inputs have been archived, one late row would then
delete a whole partition.
"""

from __future__ import annotations

from typing import Sequence

from palm.named_jobs.connector import Sink, is_one_file
from palm.named_jobs.continuation import MOVE_FILE_AWAY, NEW_FOLDER, find_successor, load_roots
from palm.named_jobs.job_records import value_sql
from palm.named_jobs.jobs import OLD_OUTPUT_STAYS, JobInfo
from palm.named_jobs.stored_records import DirectRecord, RecordKind
from palm.ports.journal import Transaction

_REBUILD = f"To rebuild the output from all files, {NEW_FOLDER}"


def general_advice(name: str, *, is_incremental: bool) -> str:
    return _REBUILD if is_incremental else f"{_start_over(name)}. {OLD_OUTPUT_STAYS}"


def advice_for_settings(tx: Transaction, namespace: str, job: JobInfo, *, is_incremental: bool) -> str:
    """Return the advice for a run whose source, route or sinks differ from the job's. The flag describes the run."""
    if ", incremental=True" in job.source:
        return _advice_for_incremental(tx, namespace, job)
    if is_incremental:
        return (
            f"{_start_over(job.name)}. The old output stays, so {NEW_FOLDER}. In the old folder, an incremental job "
            "skips only the files that a job with the same route has written there, unless that job is deleted"
        )
    return general_advice(job.name, is_incremental=False)


def advice_for_changed_files(job: JobInfo, sinks: Sequence[Sink], are_all_new: bool, tx: Transaction) -> str:
    """Return the advice for a finished job that is not incremental, and whose source has new or changed files."""
    start_over = general_advice(job.name, is_incremental=False)
    if _needs_whole_input(tx, job):
        return f"Its results are computed from the whole input. {start_over}"
    if not are_all_new or any(map(is_one_file, sinks)):
        return start_over
    return (
        "To read the new files in each run, start a job with a new name, with Files(..., incremental=True) or "
        f"--incremental, and without replace. It reads the old files too, so give it a new output. {start_over}"
    )


def _needs_whole_input(tx: Transaction, job: JobInfo) -> bool:
    """Whether the route has a reduction, a window or timers, which an incremental job refuses.

    The servers of a finished job need not be running, so the journal decides. Only those stages emit results that
    belong to no message.
    """
    conditions = [
        "EXISTS (SELECT 1 FROM palm_emitted WHERE job = palm_jobs.id)",
        f"{value_sql(RecordKind.REDUCTION)} IS NOT NULL",
        f"{value_sql(RecordKind.DIRECT, DirectRecord.REDUCES)} IS NOT NULL",
    ]
    return bool(tx.execute(f"SELECT 1 FROM palm_jobs WHERE id = ? AND ({' OR '.join(conditions)})", [job.id]))


def _advice_for_incremental(tx: Transaction, namespace: str, job: JobInfo) -> str:
    if job.source.startswith("Merge(") or tx.execute("SELECT 1 FROM palm_streams WHERE job = ?", [job.id]):
        return f"A job with a Merge or with keyed state cannot be continued. {_REBUILD}"
    if successor := find_successor(tx, namespace, job):
        return f"Its new files are now read by the job {successor!r}, which continues it"
    reminder = "Every run of this job needs the same continues=. " if load_roots(tx, job.id) else ""
    first_step = obstacle = ""
    if job.state != "finished":
        first_step = "let it finish with its former settings, and then "
        obstacle = f"{MOVE_FILE_AWAY}. "
    return (
        f"{reminder}To change the job without reading its files again, {first_step}use another name with "
        f"Files(..., incremental=True, continues={job.name!r}), or with --continues. {obstacle}{_REBUILD}"
    )


def _start_over(name: str) -> str:
    return (
        "To start over, use another name, or delete the job with `palm jobs delete` or "
        f"client.named_jobs.delete({name!r})"
    )
