"""Reads what an operator needs in order to see that a job is behind: its owner, and the watermarks of its stages."""

from __future__ import annotations

from collections import defaultdict
from typing import Any, NamedTuple, Protocol, Sequence

from palm.core.route import RouteText, parse_route
from palm.core.windows import US_PER_S
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.owner import Owner, load_owners
from palm.named_jobs.stored_records import RecordKind
from palm.named_jobs.streams.failed_timers import EVENT_ROWS
from palm.named_jobs.streams.stages import NO_WINDOW
from palm.named_jobs.streams.tables import TIMERS, StateTable
from palm.named_jobs.streams.waiting_count import load_waiting
from palm.named_jobs.streams.watermarks import NO_WATERMARK
from palm.ports.journal import Row, Transaction
from palm.wire.streams import NO_TIMER


class Job(Protocol):
    """The fields of `JobInfo` that this module reads. That class's module imports this one."""

    @property
    def id(self) -> int: ...
    @property
    def name(self) -> str: ...
    @property
    def token(self) -> str: ...
    @property
    def state(self) -> str: ...
    @property
    def route(self) -> RouteText: ...


class StageStatus(NamedTuple):
    """A windowed or timed stage that has received an event, as of its job's last commit.

    Attributes:
        stage: The server and function.
        position: The stage's index in the route.
        watermark: The event time in seconds, or None if there is no watermark yet.
        delay_s: How far the watermark is behind the clock. None without a watermark, and in a finished job.
        waiting: The events that a timed stage has stored until the watermark passes them. A window takes them at once.
        late: The late events that have not been replayed.
        is_pending: Whether any window, event or timer waits for the watermark.
        holdup: A sentence that names the source or partition that holds the watermark back, or "".
        is_waiting_exact: Always true. It is a documented key of `palm jobs show --json`.
    """

    stage: str
    position: int
    watermark: float | None
    delay_s: float | None
    waiting: int
    late: int
    is_pending: bool
    holdup: str
    is_waiting_exact: bool = True


class JobStatus(NamedTuple):
    """`owner` is None if the job is not a running stream."""

    owner: Owner | None = None
    stages: Sequence[StageStatus] = ()

    def as_dict(self) -> dict[str, Any]:
        return {"owner": self.owner and self.owner._asdict(), "stages": [stage._asdict() for stage in self.stages]}


def load_statuses(tx: Transaction, namespace: str, jobs: Sequence[Job], now: float) -> dict[str, JobStatus]:
    """Return the status of each of these jobs, by its name."""
    owners = load_owners(tx, namespace)
    stages_by_token = defaultdict[str, list[Row]](list)  # the id of a deleted job may have been given out again
    for token, *stage in tx.execute(
        "SELECT token, owner, stage, shape, watermark FROM palm_jobs JOIN palm_stream_stages ON job = id "
        "WHERE namespace = ? AND shape <> ? ORDER BY stage",
        [namespace, NO_WINDOW],
    ):
        stages_by_token[token].append(tuple(stage))
    statuses = {}
    for job in jobs:
        owner = owners.get(job.id) if job.state == "running" else None
        statuses[job.name] = JobStatus(owner, _load_stages(tx, job, stages_by_token[job.token], now))
    return statuses


def forget_status(tx: Transaction, job: int) -> None:
    """Delete the records that only an unfinished job needs."""
    JobRecords(job, RecordKind.OWNER).clear(tx)
    JobRecords(job, RecordKind.WAITING_EVENTS).clear(tx)


def _load_stages(tx: Transaction, job: Job, rows: list[Row], now: float) -> list[StageStatus]:
    if not rows:
        return []
    query = "SELECT stage, count(*) FROM palm_stream_failures WHERE job = ? AND is_late = 1 GROUP BY 1"
    late = dict[int, int](tx.execute(query, [job.id]))
    route, stages = parse_route(job.route), []
    for owner, index, shape, watermark_us in rows:
        watermark = delay_s = None
        if watermark_us != NO_WATERMARK:
            watermark = watermark_us / US_PER_S
            delay_s = None if job.state == "finished" else round(max(0.0, now - watermark), 3)
        is_timed = shape == TIMERS
        pending = StateTable(job.id, RecordKind.AGENDA - index if is_timed else index).page(tx, 1, until=NO_TIMER - 1)
        holdup = (
            JobRecords(job.id, RecordKind.WATERMARK_HOLDER).get(tx, (index, b"")) if job.state == "running" else None
        )
        stages.append(
            StageStatus(
                stage=str(route[index]),
                position=index,
                watermark=watermark,
                delay_s=delay_s,
                waiting=_load_all_waiting(tx, job.id, index, owner) if is_timed else 0,
                late=late.get(index, 0),
                is_pending=bool(pending),
                holdup=(holdup or b"").decode(),
            )
        )
    return stages


def _load_all_waiting(tx: Transaction, job: int, index: int, owner: str) -> int:
    """Count the events in a timed stage's agenda, and those that failed timers hold back."""
    return load_waiting(tx, job, index, owner) + JobRecords(job, RecordKind.FAILED_TIMERS - index).count(tx, EVENT_ROWS)
