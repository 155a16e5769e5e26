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
from palm.errors import BadRequest, JobCancelled, NoSuchFunction, NoSuchServer, PalmError
from palm.runtime.client.engine import ClientEngine
from palm.tasks.async_limit import MAX_ASYNC_TASKS
from palm.tasks.dispatch.local_runner import MAX_LANE_TASKS
from palm.tasks.dispatch.outcomes import Claim, ClaimId, Failed, Outcome, Unstarted, counted_as
from palm.tasks.dispatch.pace import MAX_AHEAD
from palm.tasks.dispatch.route_job import RouteJob
from palm.tasks.records import Lane, is_users_key
from palm.tasks.roster import HEARTBEAT_INTERVAL_S, Member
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
    has_key_rate: bool = False
    """Whether a function on the rest of the route has a `key_rate`."""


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
        """Since when (ns) the journal has not listed each instance, or infinity if it ever has."""
        self._without_dispatcher: set[Peer] = set()

    def on_roster(self, dispatchers: Mapping[str, Member]) -> None:
        """Take note of the journal's dispatchers, this one included, and close idle jobs."""
        now = self._engine.host.now()
        self._dispatchers = dispatchers
        self._find_instances_without_dispatcher(now)
        for (lane, length), job in list(self._jobs.items()):
            if not job.pace.unfinished and now - self._used_at[lane] > IDLE_TIMEOUT_NS:
                self._jobs.pop((lane, length)).end()

    def _find_instances_without_dispatcher(self, now: int) -> None:
        unlisted_since: dict[Peer, float] = {}
        for link in self._engine.node.instances():
            peer = link.instance.peer
            if peer in self._dispatchers:
                # If its dispatcher is taken for dead later, the instance must not count as having none.
                unlisted_since[peer] = inf
            else:
                unlisted_since[peer] = self._unlisted_since.get(peer, now)
        self._unlisted_since = unlisted_since
        self._without_dispatcher = {peer for peer, since in unlisted_since.items() if now - since >= UNLISTED_NS}

    def has_helpers(self) -> bool:
        """Whether this server has an instance without a dispatcher."""
        for link in self._engine.node.instances():
            if link.instance.server == self._server and link.instance.peer in self._without_dispatcher:
                return True
        return False

    def plan(self, lanes: Collection[Lane]) -> dict[Lane, Plan]:
        """Return the plans of these lanes, except those that wait for a server or a function."""
        plans = {}
        for lane in lanes:
            rest = self._job(lane, _rest_of(lane))
            if isinstance(rest.error, NoSuchFunction | NoSuchServer):  # a deploy may still bring it
                continue
            if rest.error is not None:
                # The tasks are claimed only so that `send` can fail them.
                plans[lane] = Plan(is_stagewise=False, room=MAX_AHEAD, has_once=False, is_once=False)
            elif rest.is_ready:
                section = self._section(lane, rest)
                plans[lane] = Plan(
                    is_stagewise=not self._is_whole(lane, rest),
                    room=self._room(lane, rest, section),
                    has_once=rest.has_once(rest.route),
                    is_once=rest.has_once(section),
                    has_key_rate=rest.paced_stage(rest.route) is not None,
                )
        return plans

    def missing_functions(self) -> dict[Lane, tuple[PalmError, float]]:
        """Return the error of each lane whose function no instance has, and for how many seconds that has been so."""
        missing: dict[Lane, tuple[PalmError, float]] = {}
        for (lane, _), job in self._jobs.items():
            if isinstance(job.error, NoSuchFunction):
                missing_s = (self._engine.host.now() - job.opened_at) / 1e9
                missing[lane] = job.error, missing_s
        return missing

    def send(self, lane: Lane, claims: Sequence[Claim], lease_until: int) -> None:
        """Send new claims to the instances, or undo them if the dispatcher's lease has run out meanwhile."""
        if self._engine.host.now() >= lease_until:
            self._on_ended(list(map(Unstarted, claims)))
            return
        rest = self._job(lane, _rest_of(lane))
        job = rest
        if rest.error is None:
            job = self._job(lane, self._section(lane, rest))
        if isinstance(job.error, NoSuchServer):  # all its instances are too old, so the tasks wait for a deploy
            self._on_ended(list(map(Unstarted, claims)))
            return
        if job.error is not None:
            self._on_ended([Failed(claim, job.error) for claim in claims])
            self._jobs.pop((lane, len(job.route))).end()  # a new instance may accept the next tasks
            return
        claims = self._refuse_limited(lane, rest, claims)
        if not self._is_whole(lane, rest):
            # Do not leave the choice to the client, which could pick an instance that claims its own tasks.
            claims = self._fill(self._targets(lane, rest), job, lane.target, claims)
        if claims:
            job.send(claims, None)

    def _refuse_limited(self, lane: Lane, rest: RouteJob, claims: Sequence[Claim]) -> Sequence[Claim]:
        """End the claims whose messages would escape a `limit` or a `key_rate`, and return the others."""
        section = self._section(lane, rest)
        limited, paced = rest.limited_stage(section), rest.paced_stage(section)
        # On a route without a `key_rate`, that of a task applies to the first stage.
        paces_first = not lane.stage and rest.paced_stage(rest.route) is None
        allowed, refused = [], list[Outcome]()
        for claim in claims:
            stage = limited or (paced if is_users_key(claim.key) else None)
            if stage is None and paces_first and claim.key_rate:
                stage = lane.target
            if stage is None:
                allowed.append(claim)
            elif self._is_claimed_elsewhere(lane, rest):  # that dispatcher has appeared since the plan was made
                refused.append(Unstarted(claim))
            else:
                refused.append(Failed(claim, _limit_error(claim, stage, bool(limited), self._is_whole(lane, rest))))
        if refused:
            self._on_ended(refused)
        return allowed

    def _is_claimed_elsewhere(self, lane: Lane, rest: RouteJob) -> bool:
        """Whether a dispatcher can run the lane's stage on its own instance."""
        return not self._is_whole(lane, rest) and any(member.can_claim(lane) for member in self._dispatchers.values())

    def _fill(self, links: Sequence[Link], job: RouteJob, stage: Stage, claims: Sequence[Claim]) -> Sequence[Claim]:
        """Send each instance as many of the claims as it has room for, and return the rest."""
        for link in links:
            if not link.instance.accepts_messages:
                continue
            free_slots = max(0, _slots(link, stage) - job.count_sent_to(link.instance.peer))
            count = free_slots + self._ahead(job, 1)
            if count and claims:
                job.send(claims[:count], link)
                claims = claims[count:]
        return claims

    def count(self, outcomes: Sequence[Outcome]) -> None:
        """Add stored outcomes, wherever their stages ran, to the counts by route that the client reports."""
        counts = Counter((outcome.claim.lane, counted_as(outcome)) for outcome in outcomes)
        for (lane, field), number in counts.items():
            if field:
                self._engine.tally.add(lane.queue.route, RouteCounts(**{field: number}))

    def revoke(self, claims: Collection[ClaimId]) -> None:
        for job in list(self._jobs.values()):
            job.revoke(claims)

    def stop(self) -> list[tuple[Claim, bool]]:
        """Return the claims that may have started, and whether each covers an at-most-once stage."""
        for job in self._jobs.values():
            job.undo_unsent()
        unfinished = []
        for job in self._jobs.values():
            is_once = job.has_once(job.route)
            unfinished += [(claim, is_once) for claim in job.claims]
        return unfinished

    def _job(self, lane: Lane, route: Route) -> RouteJob:
        """Return the lane's job for these stages, and open one if necessary."""
        key = lane, len(route)
        now = self._engine.host.now()
        self._used_at[lane] = now
        if key in self._jobs and _must_reopen(self._jobs[key], now):
            self._jobs.pop(key).end()
        if key not in self._jobs:
            self._jobs[key] = RouteJob(self._engine, lane, route, self._on_ended)
        return self._jobs[key]

    def _is_whole(self, lane: Lane, rest: RouteJob) -> bool:
        """Whether the rest of the route must run as one. A sink that joins messages must see how they were split."""
        if lane.is_split or isinstance(rest.route, Branching):
            return True
        for stage in rest.route:
            for link in rest.links(stage):
                if link.instance.join not in ("", "arrival"):
                    return True
        return False

    def _section(self, lane: Lane, rest: RouteJob) -> Route:
        """Return the stages that one claim covers."""
        return rest.route if self._is_whole(lane, rest) else rest.route[:1]

    def _targets(self, lane: Lane, rest: RouteJob) -> list[Link]:
        """Return the instances that can run the lane's stage, and do not claim it themselves."""
        function = lane.target.function
        is_whole = self._is_whole(lane, rest)
        targets = []
        for link in rest.links(lane.target):
            if not link.instance.has_function(function) or link.instance.role == "leader":
                continue
            if link.draining or link.cannot_run(function):
                continue
            # No instance claims the rest of a route as a whole.
            if is_whole or self._needs_client(lane, link.instance.peer):
                targets.append(link)
        return targets

    def _needs_client(self, lane: Lane, peer: Peer) -> bool:
        """Whether the instance gets the lane's tasks only if they are sent to it."""
        member = self._dispatchers.get(peer)
        if member is None:
            return peer in self._without_dispatcher
        return member.exits_at is None and not member.is_too_old and not member.can_claim(lane)

    def _room(self, lane: Lane, rest: RouteJob, section: Route) -> int:
        """Return how many more claims to send for the stages of `section`."""
        slots = self._share_of_slots(lane, rest, section)
        if not slots or (rest.limited_stage(section) and self._is_claimed_elsewhere(lane, rest)):
            return 0
        job = self._job(lane, section)
        if not job.is_ready:
            return 0
        return max(0, slots + self._ahead(job, slots) - job.pace.unfinished)

    def _share_of_slots(self, lane: Lane, rest: RouteJob, section: Route) -> int:
        """Return this dispatcher's share of the slots that the instances have for the stages of `section`."""
        slots = sum(_slots(link, lane.target) for link in self._targets(lane, rest))
        if not slots or not all(map(rest.links, section)):
            return 0
        for stage in section[1:]:
            slots += sum(_slots(link, stage) for link in rest.links(stage))
        for stage in section:
            if _has_async_limit(links := rest.links(stage), stage):
                slots = min(slots, sum(_slots(link, stage) for link in links))
        dispatchers = sum(member.server == self._server for member in self._dispatchers.values())
        return ceil(slots / max(1, dispatchers))

    def _ahead(self, job: RouteJob, slots: int) -> int:
        """Return how many claims to send beyond the free slots."""
        if job.has_once(job.route):  # a crash would fail the waiting ones too, with `FateUnknown`
            return 0
        if any(_has_async_limit(job.links(stage), stage) for stage in job.route):  # they would start at once
            return 0
        return job.pace.ahead(slots, self._engine.host.now())

    def _on_ended(self, outcomes: list[Outcome]) -> None:
        self.outcomes.extend(outcomes)
        self._wake()


def _limit_error(claim: Claim, stage: Stage, has_limit: bool, is_whole: bool) -> BadRequest:
    if claim.lane.is_split:
        cause = "an earlier stage has yielded several results: enqueue a task for each of them"
    elif is_whole:
        cause = "its route has branches or a join: enqueue that stage as a task of its own, with after="
    else:
        cause = "no worker claims that stage: run it on a RegisteredServer that is started with --journal"
    return BadRequest(
        f"task {claim.id!r} would reach {stage} as a message, which its {'limit' if has_limit else 'key_rate'} cannot "
        f"count, because {cause}"
    )


def _must_reopen(job: RouteJob, now: int) -> bool:
    """Whether to replace an idle job. It checks its route only when it is opened, and so misses a deploy."""
    if job.pace.unfinished:
        return False
    if isinstance(job.error, JobCancelled):
        return True
    is_outdated = isinstance(job.error, NoSuchServer) or job.lacks_function != isinstance(job.error, NoSuchFunction)
    return is_outdated and now - job.opened_at > REOPEN_NS


def _rest_of(lane: Lane) -> Route:
    return lane.queue.route[lane.stage :] if lane.stage else lane.queue.route


def _slots(link: Link, stage: Stage) -> int:
    default = MAX_ASYNC_TASKS if _has_async_limit([link], stage) else MAX_LANE_TASKS
    return link.instance.slots_for(stage.function) or default


def _has_async_limit(links: Sequence[Link], stage: Stage) -> bool:
    """Whether one of the instances sets no limit for the stage. A `ScatterGatherServer` publishes no capacities."""
    function, instances = stage.function, (link.instance for link in links)
    return any(
        one.capacities and one.has_function(function) and not (one.slots_for(function) or one.capacity_for(function))
        for one in instances
    )
