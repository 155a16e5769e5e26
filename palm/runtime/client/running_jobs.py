"""Lists the jobs that have run for some seconds, and what each waits for. The client writes this in its record in the
registry, for `palm why`, `palm top` and the gateway's page.

Nobody can ask a client, as it does not listen. And only the client knows of a job that waits for a server which does
not exist.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from palm.core.client.jobs import JobState
from palm.core.message import Peer
from palm.runtime.client.engine import ClientEngine
from palm.wire.client_record import ClientRecord, JobRecord, decode_client, encode_client
from palm.wire.record import cluster_prefix

LIST_AFTER_NS = 5_000_000_000
"""A job is listed once it has run for this long, and stands still if none of its messages has ended for as long
(ns)."""

REFRESH_INTERVAL_NS = 10_000_000_000
"""How often the record is written again while the same jobs run (ns)."""

MAX_LISTED_JOBS = 200


class RunningJob(NamedTuple):
    client: Peer
    name: str
    host: str
    job: JobRecord

    def as_dict(self) -> dict[str, Any]:
        """For JSON."""
        name = f"{self.client}/{self.job.number}"
        about = {"job": name, "client": self.name, "host": self.host, "progress": self.progress}
        return {**about, **self.job._asdict()}

    @property
    def progress(self) -> str:
        """How many messages have ended of how many, in words."""
        job = self.job
        if not job.sent:
            return "none of its messages sent yet"
        more = "" if job.source_ended else " so far"
        still = f", none for {job.still_s} s" if job.still_s and job.ended else ""
        return f"{job.ended:,} of {job.sent:,} messages ended{more}{still}"


class JobNotes:
    """The running jobs of one client. Looks at each renewal of the client's lease, and the same request writes what it
    finds. Short jobs cause no request, nor do single calls that are answered in time."""

    def __init__(self, engine: ClientEngine) -> None:
        self._engine = engine
        self._known: dict[int, bool] = {}
        """By number of each job in the record: whether it stands still."""
        self._said_at = 0
        """Host time at which the record was last written."""
        engine.registration.on_renewed = self._look

    def _look(self) -> None:
        engine, now = self._engine, self._engine.host.now()
        running = {
            number: now - job.progress_at >= LIST_AFTER_NS
            for number, job in engine.node.jobs.items()
            if _is_long(job, now)
        }
        if running == self._known and (not running or now - self._said_at < REFRESH_INTERVAL_NS):
            return
        self._known, self._said_at = running, now
        jobs = engine.node.jobs
        first = sorted(running, key=lambda number: (not running[number], jobs[number].opened_at))[:MAX_LISTED_JOBS]
        notes = [self._note(number, jobs[number], now) for number in first]
        engine.registration.value = encode_client(ClientRecord(engine.name, engine.host.name, notes))

    def _note(self, number: int, job: JobState, now: int) -> JobRecord:
        is_still = self._known[number]
        # The job of single calls has no end: of these, only those count that wait.
        sent = job.in_flight if job.endless else job.sent
        return JobRecord(
            number,
            " -> ".join(map(str, job.whole_route)),
            (now - job.progress_at) // 1_000_000_000 if is_still else 0,
            self._engine.describe(number, counts=False) if is_still else "it goes on",
            (now - (job.progress_at if job.endless else job.opened_at)) // 1_000_000_000,
            max(0, sent - job.in_flight),
            sent,
            job.source_ended or job.endless,
        )


def _is_long(job: JobState, now: int) -> bool:
    if job.parent is not None:
        return False
    if job.endless:
        return job.in_flight > 0 and now - job.progress_at >= LIST_AFTER_NS
    return now - job.opened_at >= LIST_AFTER_NS and (job.in_flight > 0 or not job.ended)


async def running_jobs(engine: ClientEngine) -> list[RunningJob]:
    """The jobs of all clients that have run for some seconds: first those that stand still, the longest first."""
    # The records of operators, and of clients for a server's functions, have places of their own in a secure cluster.
    places = ("clients", "operators", "callers") if engine.is_in_secure_cluster else ("clients",)
    found = []
    for place in places:
        listing = await engine.host.registry.get(f"{cluster_prefix(engine.cluster)}{place}/")
        for entry in listing.records:
            record = decode_client(entry.value)
            if record is not None:
                peer = Peer(entry.key.rpartition("/")[2])
                found += [RunningJob(peer, record.name, record.host, job) for job in record.jobs]
    return sorted(found, key=lambda one: (-one.job.still_s, -one.job.ran_s))
