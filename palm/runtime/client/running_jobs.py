"""Describes the jobs that have been running for at least a few seconds, for `palm why`, `palm top` and the
dashboard.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from palm.core.message import Peer
from palm.wire.client_record import NOT_WAITING, JobRecord


class RunningJob(NamedTuple):
    """A running job, which may belong to any client in the cluster.

    Attributes:
        client: The id of the client that owns the job.
        name: The client's name.
        host: The client's host name.
        job: The job's route and message counts.
        cause: Why the job is stalled, such as a server with no instances or a function that keeps retrying. Empty if
            no cause is known.
        blocked_by: The name of the missing server or retrying function that stalls the job, if there is one.
    """

    client: Peer
    name: str
    host: str
    job: JobRecord
    cause: str = ""
    blocked_by: str = ""

    @property
    def id(self) -> str:
        """The job's id in the cluster: `CLIENT/NUMBER`."""
        return f"{self.client}/{self.job.number}"

    @property
    def remaining_s(self) -> float | None:
        """The estimated number of seconds until the job ends. None if the job's total number of messages is unknown, or
        if the job is making no progress.
        """
        job = self.job
        if job.total is None or not job.rate_per_s or job.is_calls:
            return None
        return round(max(0, job.total - job.ended) / job.rate_per_s, 1)

    @property
    def progress(self) -> str:
        """How far the job is, as text: "284 of 20,000 messages ended, 3 failed, about 7 min left"."""
        job = self.job
        if job.is_calls:
            return f"{job.sent:,} call{'s' * (job.sent != 1)} unanswered"
        if job.total is None and not job.sent:
            return "no messages sent yet"
        if job.total is None and not job.source_ended:
            parts = [f"{job.ended:,} message{'s' * (job.ended != 1)} ended so far"]
        else:
            parts = [f"{job.ended:,} of {job.total or job.sent:,} messages ended"]
        if job.still_s and job.ended:
            parts.append(f"none for {duration_text(job.still_s)}")
        if job.failed:
            parts.append(f"{job.failed:,} failed")
        if self.remaining_s and not self.cause:
            parts.append(f"about {duration_text(self.remaining_s)} left")
        return ", ".join(parts)

    @property
    def explanation(self) -> str:
        """A text that explains why the job is stalled. If the cause is unknown, the text describes what the job's
        client is waiting for.
        """
        return self.cause or ("it is making progress" if self.job.waits == NOT_WAITING else self.job.waits)

    def as_dict(self) -> dict[str, Any]:
        """Return the job as `palm why --json` prints it."""
        fields = {"job": self.id, "client": self.name, "host": self.host, "progress": self.progress}
        return {**fields, **self.job._asdict(), "remaining_s": self.remaining_s, "cause": self.cause}


def duration_text(seconds: float) -> str:
    if seconds < 120:
        return f"{max(1, round(seconds))} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:,.1f} h"
