"""Decides how long a stream waits for the run that its reader follows, after another run has yielded different results.

An instance that pauses for a few seconds makes the client send its message to a second one. If the function samples its
results, only the first run can complete the answer that the reader has begun. That run often continues. But if it has
stopped, nothing would tell the client: the second run holds the message, and may never end. So the client asks the
first instance at every heartbeat, with a query that every release answers, and gives up when the run is over.

The client gives up at once if the instance dies, or returns the message for a retry. The constants below have the other
cases. A leader discards the answer of a worker that has lost its lease. If that worker registers again in time, the
reader therefore gets the error only when the first run has ended.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from palm.core.client.jobs import JobState
from palm.core.effect import Effect, SendControl
from palm.core.event import RunsDiffer
from palm.core.message import Peer, WhoHas
from palm.core.peers.callers import FORGET_SILENT_CALLER_NS
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS
from palm.core.peers.pool import LinkPool

MAX_DENIALS = 2
"""How often an instance may answer a heartbeat without confirming the run. One time is not enough, because the run may
have just ended, and its reply can take longer than the heartbeat's.
"""

RETURN_WITHIN_NS = 3_000_000_000
"""How long an instance that has only lost its lease has to register again. A pause of 3.5 s can already cost the lease,
depending on when it was last renewed.
"""

MAX_SILENT_HEARTBEATS = FORGET_SILENT_CALLER_NS // HEARTBEAT_INTERVAL_NS
"""How long the reader waits for an instance that is registered but unreachable. It has forgotten the client by then.
The waits are counted in heartbeats, so that a pause of the client does not count.
"""

MAX_GAP_HEARTBEATS = 120_000_000_000 // HEARTBEAT_INTERVAL_NS
"""How long the reader waits for the reply of a run whose lost previews are not repeated, as with a server of 0.16.0.
That is enough for an answer of thousands of tokens. Without a limit, the reader of an endless feed would wait forever.
"""


@dataclass(slots=True)
class _Run:
    peer: Peer
    has_gap: bool = False
    asked_at: int | None = None
    """The time of the oldest query that has been neither confirmed nor denied."""
    denials: int = 0
    silent_heartbeats: int = 0
    gap_heartbeats: int = 0


@dataclass(eq=False, repr=False)
class FollowedRuns:
    """The runs on which streams depend, because another run of their message has differed."""

    _jobs: dict[int, JobState]
    _pool: LinkPool
    _last_down_at: Mapping[str, int]
    """For each server, the time at which an instance last left the registry."""
    _runs: dict[int, _Run] = field(default_factory=dict)
    """By job number."""

    def follow(self, event: RunsDiffer) -> None:
        run = self._runs.get(event.number)
        if run is None or run.peer != event.followed:
            run = self._runs[event.number] = _Run(event.followed)
        run.has_gap = event.has_gap

    def on_confirmed(self, number: int, peer: Peer) -> None:
        """Record that an instance has sent results of the job's message, or has said that it holds the message."""
        run = self._runs.get(number)
        if run is not None and run.peer == peer:
            run.asked_at = None
            run.denials = run.silent_heartbeats = 0

    def on_heartbeat(self, now: int) -> list[Effect]:
        """Return the queries, which must be sent before the heartbeat's pings.

        An instance that does not hold the message sends no reply to a query, so its answer to the ping is the denial.
        """
        queries: list[Effect] = []
        for number, run in self._runs.items():
            job, link = self._jobs.get(number), self._pool.links.get(run.peer)
            run.silent_heartbeats += 1
            run.gap_heartbeats = run.gap_heartbeats + 1 if run.has_gap else 0
            if job is None or link is None:
                run.asked_at = None
                continue
            # The message now counts as the other instance's, so nothing else keeps this connection open.
            self._pool.on_referrals([run.peer], now)
            if run.asked_at is None:
                run.asked_at = now
            elif link.confirmed_until >= run.asked_at:
                run.asked_at, run.denials = now, run.denials + 1
            queries.append(SendControl(run.peer, WhoHas(job.id.incarnation, number, (0,), parts=True)))
        return queries

    def pop_lost(self, now: int) -> list[int]:
        """Return the numbers of the jobs whose runs can no longer complete their streams."""
        lost = []
        for number, run in list(self._runs.items()):
            job = self._jobs.get(number)
            if job is None or job.ended:
                del self._runs[number]
            elif self._is_lost(job, run, now):
                del self._runs[number]
                lost.append(number)
        return lost

    def _is_lost(self, job: JobState, run: _Run, now: int) -> bool:
        if run.peer in job.failed_previewers or run.denials >= MAX_DENIALS:
            return True
        left_at = self._last_down_at.get(job.route[-1].server, 0)
        if run.peer not in self._pool.links and now - left_at >= RETURN_WITHIN_NS:
            return True
        return run.silent_heartbeats >= MAX_SILENT_HEARTBEATS or run.gap_heartbeats >= MAX_GAP_HEARTBEATS
