"""The gateway's view of the journal, for the dashboard and the metrics: named jobs, tasks and schedules."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import Any, Collection, Mapping, NamedTuple, Sequence

from palm.core.route import parse_route
from palm.errors import PalmError, format_exception_line
from palm.gateway.job_problems import JobProblem, count_failures, find_problems
from palm.gateway.network_time import MeteredJournal
from palm.journal.lock_holders import describe_blockers, find_blockers
from palm.journal.silence import NOTICE_AFTER_S, WatchedJournal
from palm.named_jobs.jobs import JobInfo, NamedJobs
from palm.named_jobs.status import JobStatus
from palm.runtime.client.route_text import route_text
from palm.tasks import counts, explanations, waits, workers
from palm.tasks.awaited_retries import AwaitedRetries, awaited_retries, retry_fields
from palm.tasks.counts import Backlog, ErrorGroup
from palm.tasks.explanations import Holder
from palm.tasks.limit_use import LimitWait, limit_waits
from palm.tasks.names import is_django_server
from palm.tasks.records import TaskInfo
from palm.tasks.schedules import Schedule, Schedules, missing_functions_of
from palm.tasks.table import TaskTable, is_missing

MAX_TASKS = 50
MAX_TRIES = 5
MAX_JOBS = 100
MAX_ERROR_LENGTH = 300

MIN_INTERVAL_S = 0.5
IDLE_FACTOR = 20
"""The pause between reads of the journal, as a multiple of the shorter of the last two reads. Counting millions of
tasks is always slow, and a longer pause limits the load. A single slow read may only have waited for a lock. Time on
the network does not count.
"""

WAIT_S = 0.5
"""How long a caller waits for a fresh read of the journal before it gets the previous snapshot instead."""

DOWN_AFTER_S = 30.0
"""The silence after which the journal counts as down. The gateway still waits, because a count may only be slow."""


class JournalView(NamedTuple):
    """A snapshot of the tasks, schedules and named jobs in the journal. If reading failed, `error` gives the reason."""

    backlogs: Sequence[Backlog] = ()
    latest: Sequence[TaskInfo] = ()
    failed: Sequence[TaskInfo] = ()
    schedules: Sequence[Schedule] = ()
    jobs: Sequence[JobInfo] = ()
    error_groups: Sequence[ErrorGroup] = ()
    paused: Sequence[str] = ()
    functions: Mapping[str, Collection[str]] = {}
    by_name: Sequence[tuple[str, Backlog]] = ()
    holders: Sequence[Holder] = ()
    error: str = ""
    last_failures: Mapping[str, float] | None = None
    """When a task of each server last failed, in Unix time. It is None until the journal has been read."""
    job_statuses: Mapping[str, JobStatus] = {}
    """The status of each unfinished named job, by its name."""
    faults: Mapping[str, int] | None = None
    """How many failed tasks of each server did not end with an application error, or None if that is unknown."""
    oldest_waits_s: Mapping[str, float] = {}
    """For each server that has one, how long its oldest task that is due and free to run has waited."""
    retries: Sequence[AwaitedRetries] = ()
    limit_waits: Sequence[LimitWait] = ()
    namespace: str = "palm"
    servers_with_only_dependents: Collection[str] = ()
    """The servers whose `faults` would all fail again at once, because their parents are still failed."""
    silent_s: float = 0.0
    """For how long the next read has had no answer, or 0 if that is less than `NOTICE_AFTER_S`."""
    lock: str = ""
    """Names the sessions that block that read, if they are known."""
    job_problems: Sequence[JobProblem] = ()
    is_file_lost: bool = False
    """Whether `error` says that the SQLite file was deleted or replaced."""
    command_options: Mapping[str, str] = {}
    """The options that a suggested command needs to find the journal or the dead letters."""
    age_s: float = 0.0
    """The time since the read began."""

    @property
    def is_up(self) -> bool:
        return not self.error and self.silent_s < DOWN_AFTER_S

    def limits_of(self, server: str) -> list[str]:
        """Describe the limits for which the server's tasks are waiting."""
        return [wait.text for wait in self.limit_waits if wait.server == server]

    def as_dict(self) -> dict[str, Any]:
        missing = missing_functions_of(self.schedules, self.functions)
        jobs = sorted(self.jobs, key=lambda job: (job.state != "running", -job.created_at))
        retries = [one._replace(error=one.error[:MAX_ERROR_LENGTH]) for one in self.retries]
        return {
            "is_journal_stale": bool(self.error or self.silent_s),
            "journal_error": self.error,
            "journal_age_s": self.age_s,
            "task_counts": [
                backlog._asdict()
                | {"oldest_wait_s": self.oldest_waits_s.get(backlog.server, 0.0)}
                | {"limits": self.limits_of(backlog.server)}
                | retry_fields(backlog, retries)
                for backlog in self.backlogs
            ],
            "task_names": [
                {"name": name, "server": backlog.server, **backlog.counts} for name, backlog in self.by_name
            ],
            "tasks": list(map(_task, self.latest)),
            "failed_tasks": list(map(_task, self.failed)),
            "task_errors": [
                group._replace(error=group.error[:MAX_ERROR_LENGTH]).as_dict()
                for group in self.error_groups[:MAX_TASKS]
            ],
            "task_error_count": len(self.error_groups),
            "paused_tasks": self.paused,
            "schedules": [
                asdict(schedule) | {"missing_function": missing.get(schedule.name)} for schedule in self.schedules
            ],
            "named_jobs": [_job(job, self.job_statuses.get(job.name, JobStatus())) for job in jobs[:MAX_JOBS]],
            "named_job_count": len(jobs),
            "running_named_job_count": sum(job.state == "running" for job in jobs),
        }


class JournalWatch:
    """Reads the journal on demand in a background thread, so that a slow or unreachable database does not block the
    caller. It needs a `table` that nothing else uses, because it meters the table's requests.
    """

    def __init__(self, table: TaskTable) -> None:
        self._table = table
        self._watched = WatchedJournal(table.journal)
        table.journal = self._journal = MeteredJournal(self._watched)
        # Not asyncio's own threads, which may all be waiting for the journal on behalf of requests.
        self._threads = ThreadPoolExecutor(2, "palm-journal-watch")
        self._lock = ""
        self._lock_search: asyncio.Future[None] | None = None
        self._lock_stale_at = 0.0
        url = table.journal.url
        self._file = url.removeprefix("sqlite:///") if url.startswith("sqlite:///") else ""
        self._file_status: os.stat_result | None = None
        """Identifies the file that was read first."""
        self._view = JournalView(namespace=table.namespace)
        self._read_at: float | None = None
        self._reading: asyncio.Future[None] | None = None
        self._stale_at = 0.0
        self._last_read_s = 0.0
        self._retries_stale_at = 0.0
        self._last_retries_read_s = 0.0
        self._failures: object = None
        """A summary of the failed tasks at the last read. They are grouped again only if it changes."""
        self._dependents: tuple[object, Sequence[str]] = None, ()
        """The last result of `_read_dependents`, after the summary for which it holds."""

    async def view(self) -> JournalView:
        if (self._reading is None or self._reading.done()) and time.monotonic() >= self._stale_at:
            self._reading = asyncio.wrap_future(self._threads.submit(self._refresh))
        if self._reading is not None:
            await asyncio.wait([self._reading], timeout=WAIT_S)
        view = self._view._replace(age_s=0.0 if self._read_at is None else time.monotonic() - self._read_at)
        if self._is_file_lost():  # also between reads, which may be minutes apart
            return view._replace(error=f"the file {self._file} has been deleted or replaced", is_file_lost=True)
        silent_s = self._watched.silent_s
        if silent_s < NOTICE_AFTER_S:
            self._lock, self._lock_stale_at = "", 0.0
            return view
        if (self._lock_search is None or self._lock_search.done()) and time.monotonic() >= self._lock_stale_at:
            self._lock_search = asyncio.wrap_future(self._threads.submit(self._find_lock))
            await asyncio.wait([self._lock_search], timeout=WAIT_S)
        return view._replace(silent_s=silent_s, lock=self._lock)

    def _is_file_lost(self) -> bool:
        """Whether the path no longer leads to the SQLite file, which open connections would continue to read."""
        try:
            return self._file_status is not None and not os.path.samestat(self._file_status, os.stat(self._file))
        except OSError:
            return True

    def _find_lock(self) -> None:
        blockers = find_blockers(self._watched.inner)
        self._lock = describe_blockers(blockers) if blockers else ""
        self._lock_stale_at = time.monotonic() + NOTICE_AFTER_S

    def _refresh(self) -> None:
        table, started_at = self._table, time.monotonic()
        journal, pause_s = self._journal, MIN_INTERVAL_S
        journal.reset()
        try:
            if not is_missing(journal):  # reading would create the default SQLite file
                if self._file and self._file_status is None:
                    self._file_status = os.stat(self._file)
                backlogs, failed = counts.backlogs(table), table.latest("failed", limit=MAX_TASKS, with_cancelled=False)
                failures = [backlog.failed for backlog in backlogs], [(task.id, task.finished_at) for task in failed]
                groups = self._view.error_groups if failures == self._failures else counts.error_groups(table)
                named_jobs = NamedJobs(journal, table.namespace)
                jobs = named_jobs.list()
                faults, last_failures = self._read_faults()
                has_django = any(is_django_server(backlog.server) for backlog in backlogs)
                busy = [one.server for one in backlogs if one.dispatchers and (one.waiting or one.delayed)]
                view = JournalView(
                    backlogs,
                    table.latest(limit=MAX_TASKS),
                    failed,
                    Schedules(journal, table.namespace).all(),
                    jobs,
                    groups,
                    table.paused(),
                    workers.functions(table),
                    counts.backlogs_by_name(table, has_caught_up=True) if has_django else (),
                    explanations.holders(table),
                    last_failures=last_failures,
                    faults=faults,
                    servers_with_only_dependents=self._read_dependents(list(faults), failures, backlogs),
                    oldest_waits_s=waits.oldest_waits_s(table),
                    limit_waits=limit_waits(table, busy) if busy else (),
                    namespace=table.namespace,
                    job_statuses=named_jobs.statuses([job for job in jobs if job.state != "finished"]),
                    job_problems=find_problems(journal, table.namespace, jobs, self._view.job_problems),
                )
                read_s = time.monotonic() - started_at - journal.network_s
                self._view = view._replace(retries=self._read_retries(backlogs))
                self._failures, self._read_at = failures, started_at
                pause_s = max(pause_s, IDLE_FACTOR * min(read_s, self._last_read_s))
                self._last_read_s = read_s
            else:
                self._view = self._view._replace(last_failures={})
        except PalmError as error:
            self._view = self._view._replace(error=str(error))
        except Exception as error:  # such as a row that cannot be decoded: the last view must not pass for current
            text = format_exception_line(type(error).__name__, str(error))
            if text != self._view.error:
                logging.getLogger("palm.gateway").exception("cannot read the journal")
            self._view = self._view._replace(error=text)
        self._stale_at = time.monotonic() + pause_s

    def _read_retries(self, backlogs: Sequence[Backlog]) -> Sequence[AwaitedRetries]:
        """Return the awaited retries. They have their own pause, because reading many is slow, and must not delay the
        counts that wake a server that is scaled to zero.
        """
        started_at = time.monotonic()
        if started_at < self._retries_stale_at:
            return self._view.retries
        self._journal.reset()
        retries = awaited_retries(self._table, backlogs)
        read_s = time.monotonic() - started_at - self._journal.network_s
        self._retries_stale_at = time.monotonic() + IDLE_FACTOR * min(read_s, self._last_retries_read_s)
        self._last_retries_read_s = read_s
        return retries

    def _read_dependents(self, servers: Sequence[str], failures: object, backlogs: Sequence[Backlog]) -> Sequence[str]:
        """Return `servers_with_only_dependents`. That can read every failed task, so it waits for a change."""
        summary = servers, failures, [backlog.cancelled for backlog in backlogs]
        if summary != self._dependents[0]:
            self._dependents = summary, counts.servers_with_only_dependents(self._table, servers)
        return self._dependents[1]

    def _read_faults(self) -> tuple[dict[str, int], dict[str, float]]:
        """Return each server's number of failed tasks and the time of the latest, without application errors. The time
        is remembered after the task has left the journal.
        """
        known = dict(self._view.last_failures or {})
        rows = counts.faults(self._table)
        times = known | {server: max(at or 0, known.get(server, 0)) for server, _, at in rows}
        return {server: count for server, count, _ in rows}, times


def _task(info: TaskInfo) -> dict[str, Any]:
    task = info.as_dict(lambda error: str(error)[:MAX_ERROR_LENGTH])
    return task | {"error": task["error"] or "", "tries": task["tries"][-MAX_TRIES:], "is_cancelled": info.is_cancelled}


def _job(job: JobInfo, status: JobStatus) -> dict[str, Any]:
    ledger = job.ledger
    return {
        "name": job.name,
        "state": job.state,
        "route": route_text(parse_route(job.route)),
        "source": job.source,
        "error": job.error[:MAX_ERROR_LENGTH],
        "created_at": job.created_at,
        "updated_at": job.updated_at,
        "sent": ledger.sent,
        "delivered": ledger.delivered,
        "failed": count_failures(job),
        **status.as_dict(),
    } | ({} if job.share_done is None else {"share_done": job.share_done})
