"""Checks routes against the registry, and runs the stages that no dispatcher can run on its own instance.

Those are the stages of routes with branches or joins, of split messages, of a `ScatterGatherServer`, and of instances
that have no dispatcher. The first server of the route sends them through a client. Everything here runs on that
client's thread.
"""

from __future__ import annotations

from collections import Counter, deque
from math import ceil, inf
from typing import Callable, Collection, Mapping, NamedTuple, Sequence

from palm.core.message import Peer
from palm.core.peers.link import Link
from palm.core.route import Branching, Route, Stage
from palm.errors import JobCancelled, NoSuchFunction, PalmError
from palm.runtime.client.engine import ClientEngine
from palm.tasks.local_runner import UNLIMITED_SLOTS
from palm.tasks.outcomes import Claim, ClaimId, Failed, Outcome, Unstarted, counted_as
from palm.tasks.pace import MAX_AHEAD
from palm.tasks.records import Lane
from palm.tasks.roster import HEARTBEAT_INTERVAL_S, Member
from palm.tasks.route_job import RouteJob
from palm.wire.client_record import RouteCounts

IDLE_TIMEOUT_NS = 10_000_000_000
"""How long a lane's jobs stay open after it has run out of tasks."""

REOPEN_NS = 1_000_000_000

UNLISTED_NS = int(0.9 * HEARTBEAT_INTERVAL_S * 1e9)
"""For how long the journal must not have listed an instance, before it is taken to have no dispatcher."""


class Plan(NamedTuple):
    """The registry's information about a lane whose route can run, or is certain to fail."""

    is_stagewise: bool
    """Whether the lane's stage can run by itself. Otherwise a claim covers the rest of the route."""
    room: int
    """How many claims to send through the client."""
    has_once: bool
    """Whether the rest of the route has an at-most-once stage."""
    is_once: bool
    """Whether the stages that a claim covers include one."""


class RemoteRunner:
    """The dispatcher's thread takes `outcomes`, and `wake` is called when there are new ones."""

    def __init__(self, engine: ClientEngine, server: str, wake: Callable[[], None]) -> None:
        engine.reporter.server = ""  # a function waits for its calls, but not for the background tasks sent here
        engine.directory.follow(server)
        self.outcomes: deque[Outcome] = deque()
        self._engine = engine
        self._server = server
        self._wake = wake
        self._jobs: dict[tuple[Lane, int], RouteJob] = {}
        """The open jobs, by lane and number of stages."""
        self._used_at: dict[Lane, int] = {}
        self._dispatchers: Mapping[str, Member] = {}
        self._unlisted_since: dict[Peer, float] = {}
        self._without_dispatcher: set[Peer] = set()

    def on_roster(self, dispatchers: Mapping[str, Member]) -> None:
        """Take note of the journal's dispatchers, this one included, and close idle jobs."""
        now, instances = self._engine.host.now(), [link.instance for link in self._engine.node.instances()]
        self._dispatchers = dispatchers
        # An instance whose dispatcher was taken for dead does not count as having none.
        self._unlisted_since = {
            one.peer: inf if one.peer in dispatchers else self._unlisted_since.get(one.peer, now) for one in instances
        }
        self._without_dispatcher = {peer for peer, since in self._unlisted_since.items() if now - since >= UNLISTED_NS}
        for key, job in list(self._jobs.items()):
            if not job.pace.unfinished and now - self._used_at[key[0]] > IDLE_TIMEOUT_NS:
                self._jobs.pop(key).end()

    def has_helpers(self) -> bool:
        """Whether this server has an instance without a dispatcher."""
        instances = (link.instance for link in self._engine.node.instances())
        return any(one.server == self._server and one.peer in self._without_dispatcher for one in instances)

    def plan(self, lanes: Collection[Lane]) -> dict[Lane, Plan]:
        """Return the plans of these lanes, except those that wait for a server or a function."""
        plans = {}
        for lane in lanes:
            rest = self._job(lane, _rest_of(lane))
            if rest.error is not None:
                if not isinstance(rest.error, NoSuchFunction):
                    plans[lane] = Plan(False, MAX_AHEAD, False, False)
            elif rest.is_ready:
                section = self._section(lane, rest)
                room = self._room(lane, rest, section)
                if room and (job := self._job(lane, section)):
                    room = max(0, room + self._ahead(job, room) - job.pace.unfinished) if job.is_ready else 0
                plans[lane] = Plan(
                    not self._is_whole(lane, rest), room, rest.has_once(rest.route), rest.has_once(section)
                )
        return plans

    def missing_functions(self) -> dict[Lane, tuple[PalmError, float]]:
        """Return the error of each lane whose function no instance has, and for how many seconds that has been so."""
        return {
            lane: (job.error, (self._engine.host.now() - job.opened_at) / 1e9)
            for (lane, _), job in self._jobs.items()
            if isinstance(job.error, NoSuchFunction)
        }

    def send(self, lane: Lane, claims: Sequence[Claim], lease_until: int) -> None:
        if self._engine.host.now() >= lease_until:
            self._on_ended(list(map(Unstarted, claims)))
            return
        rest = self._job(lane, _rest_of(lane))
        job = rest if rest.error else self._job(lane, self._section(lane, rest))
        if job.error is not None:
            self._on_ended([Failed(claim, job.error) for claim in claims])
            self._jobs.pop((lane, len(job.route))).end()  # a new instance may accept the next tasks
            return
        # Do not leave the choice to the client, which could pick an instance that claims its own tasks.
        for link in () if self._is_whole(lane, rest) else self._targets(lane, rest):
            room = _slots(link, lane.target) - job.count_sent_to(link.instance.peer)
            if link.instance.accepts_messages and (count := max(0, room) + self._ahead(job, 1)) and claims:
                job.send(claims[:count], link)
                claims = claims[count:]
        if claims:
            job.send(claims, None)

    def count(self, outcomes: Sequence[Outcome]) -> None:
        """Add stored outcomes, wherever their stages ran, to the counts by route that the client reports."""
        for (lane, field), number in Counter((one.claim.lane, counted_as(one)) for one in outcomes).items():
            if field:
                self._engine.tally.add(lane.queue.route, RouteCounts(**{field: number}))

    def revoke(self, claims: Collection[ClaimId]) -> None:
        for job in list(self._jobs.values()):
            job.revoke(claims)

    def stop(self) -> list[tuple[Claim, bool]]:
        """Return the claims that may have started, and whether each covers an at-most-once stage."""
        for job in self._jobs.values():
            job.undo_unsent()
        return [(claim, job.has_once(job.route)) for job in self._jobs.values() for claim in job.claims]

    def _job(self, lane: Lane, route: Route) -> RouteJob:
        key, now = (lane, len(route)), self._engine.host.now()
        self._used_at[lane] = now
        if (job := self._jobs.get(key)) is not None and not job.pace.unfinished:
            # A job checks its route only when it is opened.
            is_outdated = job.lacks_function != isinstance(job.error, NoSuchFunction)
            if isinstance(job.error, JobCancelled) or (is_outdated and now - job.opened_at > REOPEN_NS):
                self._jobs.pop(key).end()
        if key not in self._jobs:
            self._jobs[key] = RouteJob(self._engine, lane, route, self._on_ended)
        return self._jobs[key]

    def _is_whole(self, lane: Lane, rest: RouteJob) -> bool:
        """Whether the rest of the route must run as one. A sink that joins messages must see how they were split."""
        joins = (link.instance.join for stage in rest.route for link in rest.links(stage))
        return bool(lane.is_split) or isinstance(rest.route, Branching) or not {"", "arrival"}.issuperset(joins)

    def _section(self, lane: Lane, rest: RouteJob) -> Route:
        return rest.route if self._is_whole(lane, rest) else rest.route[:1]

    def _targets(self, lane: Lane, rest: RouteJob) -> list[Link]:
        """Return the instances that can run the lane's stage, and do not claim it themselves."""
        function, is_whole = lane.target.function, self._is_whole(lane, rest)
        return [
            link
            for link in rest.links(lane.target)
            if link.instance.has_function(function) and link.instance.role != "leader"
            if not (link.draining or link.cannot_run(function))
            if is_whole or self._needs_client(lane, link.instance.peer)
        ]

    def _needs_client(self, lane: Lane, peer: Peer) -> bool:
        if (member := self._dispatchers.get(peer)) is None:
            return peer in self._without_dispatcher
        if member.claimable is None:  # an earlier release claims the first stage by itself
            return member.server != self._server
        return member.exits_at is None and not member.can_claim(lane)

    def _room(self, lane: Lane, rest: RouteJob, section: Route) -> int:
        """Return this dispatcher's share of the slots that the instances have for the stages of `section`."""
        slots = sum(_slots(link, lane.target) for link in self._targets(lane, rest))
        if not slots or not all(map(rest.links, section)):
            return 0
        slots += sum(_slots(link, stage) for stage in section[1:] for link in rest.links(stage))
        return ceil(slots / max(1, sum(member.server == self._server for member in self._dispatchers.values())))

    def _ahead(self, job: RouteJob, slots: int) -> int:
        return 0 if job.has_once(job.route) else job.pace.ahead(slots, self._engine.host.now())

    def _on_ended(self, outcomes: list[Outcome]) -> None:
        self.outcomes.extend(outcomes)
        self._wake()


def _rest_of(lane: Lane) -> Route:
    return lane.queue.route[lane.stage :] if lane.stage else lane.queue.route


def _slots(link: Link, stage: Stage) -> int:
    return link.instance.slots_for(stage.function) or UNLIMITED_SLOTS
