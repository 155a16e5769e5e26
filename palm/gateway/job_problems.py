"""Finds the named jobs that need an operator: those that have crashed or failed, or have failures left."""

from __future__ import annotations

from itertools import islice
from typing import Literal, NamedTuple, Sequence

from palm.errors import NoSuchJob, PalmError
from palm.named_jobs.job_records import value_sql
from palm.named_jobs.jobs import JobInfo, NamedJobs
from palm.named_jobs.stored_records import NO_TOTAL_PUBLISHED, DirectRecord, RecordKind
from palm.ports.journal import Journal

MAX_EXPLAINED_JOBS = 20
"""How many of the latest problems get their errors, which take several reads each."""

MAX_SAMPLED_FAILURES = 3

FINAL_FAILURES_ALERT_S = 7 * 86_400.0
"""How long a finished job is reported if its failures cannot be retried, so that nothing else would end its alert."""

_DELIBERATE_STOPS = "interrupted", "JobCancelled: an operator "

Condition = Literal["crashed", "failed", "awaits a run", "has failures"]


class JobProblem(NamedTuple):
    """A named job that needs an operator. `errors` are those of its first failures."""

    job: JobInfo
    condition: Condition
    can_retry: bool = False
    errors: Sequence[PalmError] = ()


def count_failures(job: JobInfo) -> int:
    """Return the number of a job's messages and results that have failed, and have not been queued again."""
    return job.ledger.failed + job.ledger.expired + job.ledger.dead_lettered + job.failed_results


def find_problems(
    journal: Journal, namespace: str, jobs: Sequence[JobInfo], previous: Sequence[JobProblem]
) -> list[JobProblem]:
    """Return the problems of these jobs, latest first. An unchanged job's errors come from `previous`."""
    suspects = [job for job in jobs if job.state == "stopped" or count_failures(job)]
    if not suspects:
        return []
    sql = (
        f"SELECT token, state, {value_sql(RecordKind.DIRECT, DirectRecord.REDUCES)} IS NOT NULL, "
        f"{value_sql(RecordKind.DIRECT, DirectRecord.MERGING)}, "
        "CASE WHEN failed + expired + dead_lettered > 0 THEN "
        "EXISTS (SELECT 1 FROM palm_failures WHERE job = palm_jobs.id AND state = 'failed') END "
        "FROM palm_jobs WHERE namespace = ?"
    )
    [rows] = journal.read([(sql, [namespace])])
    stored = {token: columns for token, *columns in rows}
    problems = []
    for job in sorted(suspects, key=lambda job: -job.updated_at):
        if job.token not in stored:  # it has just been deleted
            continue
        stored_state, is_direct_reduction, merging, has_retriable_messages = stored[job.token]
        if is_direct_reduction and job.state == "running":  # it can be retried only once it has ended
            continue
        has_final_totals = is_direct_reduction and merging not in (None, NO_TOTAL_PUBLISHED)
        can_retry = bool(has_retriable_messages or job.failed_results) and not has_final_totals
        is_history = job.state == "finished" and journal.now() - job.updated_at > FINAL_FAILURES_ALERT_S
        if (condition := _condition_of(job, stored_state)) and (can_retry or not is_history):
            problems.append(JobProblem(job, condition, can_retry))
    known = {_version_of(problem.job): problem.errors for problem in previous}
    for index, problem in enumerate(problems[:MAX_EXPLAINED_JOBS]):
        errors = known.get(_version_of(problem.job)) or _first_errors(NamedJobs(journal, namespace), problem.job)
        problems[index] = problem._replace(errors=errors)
    return problems


def _condition_of(job: JobInfo, stored_state: str) -> Condition | None:
    if job.state == "stopped" and stored_state == "running":  # its heartbeats have ended
        return "crashed"
    if job.error and not job.error.startswith(_DELIBERATE_STOPS):
        return "failed"
    if job.state == "stopped" and stored_state == "stopped" and not job.error:
        return "awaits a run"
    return "has failures" if count_failures(job) else None


def _version_of(job: JobInfo) -> object:
    return job.token, job.updated_at, count_failures(job)


def _first_errors(jobs: NamedJobs, job: JobInfo) -> list[PalmError]:
    if not count_failures(job):
        return []
    try:
        failures = list(islice(jobs.failures(job.name), MAX_SAMPLED_FAILURES))
    except NoSuchJob:
        return []
    return [outcome.error for outcome in failures if outcome.error is not None]
