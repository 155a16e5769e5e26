"""Starts each job of a client once every server on the job's route has an instance, or rejects the job if its route is
invalid.
"""

from __future__ import annotations

from typing import Callable

from palm.core.client.affinity import affinity_error
from palm.core.client.jobs import JobState
from palm.core.client.reduction_pipeline import ReductionPipeline
from palm.core.delivery.joins import branch_mismatch
from palm.core.effect import Effect, Ended, LogWarning, Ready, WatchServer
from palm.core.kinds import KINDS
from palm.core.live.refusals import refusal_text
from palm.core.message import Peer
from palm.core.peers.links import Links
from palm.core.route import Branching, Route
from palm.core.store_data.protocol import FUNCTION as STORE
from palm.core.text.names import BUILT_IN, SPLITS, rpc_hint
from palm.errors import BadRequest, NoSuchFunction, NoSuchServer, PalmError, did_you_mean


class JobStarter:
    """Holds new jobs until they can start. The `request_input` callback is used to request a job's first payloads."""

    def __init__(
        self,
        jobs: dict[int, JobState],
        links: Links,
        pipeline: ReductionPipeline,
        request_input: Callable[[JobState, int], list[Effect]],
    ) -> None:
        self._jobs = jobs
        self._links = links
        self._pipeline = pipeline
        self._request_input = request_input
        self._watched: set[str] = set()
        """The names of the servers whose instances are being watched in the registry."""
        self._listed: set[str] = set()
        """The watched servers whose initial list of instances has arrived from the registry."""
        self._unready: dict[int, JobState] = {}
        """Jobs that cannot start yet, because a server on their route has no running instance."""
        self._reported: set[Peer] = set()

    def open(self, job: JobState, now: int) -> list[Effect]:
        self._jobs[job.id.number] = self._unready[job.id.number] = job
        effects: list[Effect] = []
        for stage in job.route:
            if stage.server not in self._watched:
                self._watched.add(stage.server)
                effects.append(WatchServer(stage.server))
        return effects + self._try_start(job, now)

    def on_listed(self, server: str, now: int) -> list[Effect]:
        self._listed.add(server)
        return self.start_ready_jobs(now)

    def close(self, number: int) -> None:
        self._unready.pop(number, None)

    def start_ready_jobs(self, now: int) -> list[Effect]:
        """Start each waiting job if every server on its route has a running instance."""
        return [effect for job in list(self._unready.values()) for effect in self._try_start(job, now)]

    def _try_start(self, job: JobState, now: int) -> list[Effect]:
        """Start the job if all servers on its route are available. Reject the job if its route is invalid."""
        number = job.id.number
        if job.ended:
            del self._unready[number]
            return []
        if any(not self._links.for_server(stage.server) for stage in job.route):
            return []
        self.apply_at_most_once(job)
        # No other job may call that function, or a gateway would lend its rights to anybody.
        has_splits = job.spec.avoided is not None and job.route[0].function in SPLITS
        error = _too_old_error(job.route, self._links)
        if error is None and not has_splits:
            error = denial_reason(job.route, self._links) or self._pipeline.denial_reason(job)
        if error is None and not job.header.live:
            error = _live_error(job, self._links)
        if error is None and job.spec.affinity:
            error = affinity_error(job.route[0], self._links)
        if error is not None:
            if not all(stage.server in self._listed for stage in job.route):
                return []  # an instance that has the function may not have been listed yet
            del self._jobs[number], self._unready[number]
            return [Ended(number, error)]
        job.ready = True
        del self._unready[number]
        job.progress_at = now
        warnings = self._report_old_instances(job.route)
        self._pipeline.split_route(job)
        return [*warnings, Ready(number), *self._request_input(job, now)]

    def _report_old_instances(self, route: Route) -> list[Effect]:
        """Log the refusal of each instance that a job cannot use, once. The job runs on the other instances."""
        links = (link for stage in route for link in self._links.for_server(stage.server).values())
        old = [link.instance for link in links if link.instance.is_too_old]
        unreported = {instance.peer: instance.refusal for instance in old if instance.peer not in self._reported}
        self._reported.update(unreported)
        return [LogWarning(refusal) for refusal in unreported.values()]

    def apply_at_most_once(self, job: JobState) -> None:
        """Make the job at-most-once if any instance declares one of the route's functions to be at-most-once, and
        likewise make a stream live.
        """
        for stage in job.route:
            instances = [link.instance for link in self._links.for_server(stage.server).values()]
            if any(stage.function in instance.once for instance in instances):
                job.make_at_most_once()
            can_be_live = job.spec.accepts_live and len(job.route) == 1
            if can_be_live and any(stage.function in instance.live for instance in instances):
                job.make_live()


def _too_old_error(route: Route, links: Links) -> PalmError | None:
    """Return the refusal if only instances of an unsupported release could take the messages of a stage."""
    for stage in route:
        instances = [link.instance for link in links.for_server(stage.server).values()]
        receivers = [instance for instance in instances if instance.accepts_messages] or instances
        if all(instance.is_too_old for instance in receivers):
            return NoSuchServer(receivers[0].refusal)
    return None


def _live_error(job: JobState, links: Links) -> PalmError | None:
    """Return an error if the route of a job that is not a live stream has a live function. During a deploy that changes
    the option, the instances decide.
    """
    for stage in job.route:
        instances = [link.instance for link in links.for_server(stage.server).values()]
        offering = [instance for instance in instances if stage.function in instance.functions]
        if offering and all(stage.function in instance.live for instance in offering):
            return BadRequest(refusal_text(stage, stages=len(job.route), is_stream=job.spec.early))
    return None


def denial_reason(route: Route, links: Links) -> PalmError | None:
    """Check the route against the known server instances. Return an error if those instances cannot run the route, or
    None if the route is valid.
    """
    for stage in route:
        server_links = links.for_server(stage.server).values()
        listed = sorted({name for link in server_links for name in link.instance.functions})
        if stage.function not in listed and stage.function not in BUILT_IN and stage.function != STORE:
            undecorated = {digest for link in server_links for digest in link.instance.undecorated}
            hint = rpc_hint(stage.function, undecorated) or did_you_mean(stage.function, listed)
            return NoSuchFunction(
                f"server {stage.server!r} has no function {stage.function!r}{hint}; "
                f"it lists {', '.join(listed) or 'none'}"
            )
    return _branch_error(route, links) if isinstance(route, Branching) else None


def _branch_error(route: Branching, links: Links) -> PalmError | None:
    """Return an error if the route's branches are invalid. Branches must start at a server that can split messages,
    must end at a server that can join messages, and must not conflict with any server's settings. Otherwise return
    None.
    """
    split = {kind.name for kind in KINDS.values() if kind.splits}
    join = {kind.name for kind in KINDS.values() if kind.is_sink or kind.reduces or kind.stateful}
    requirements = [(stage, "SourceServer", split, "branches cannot start after") for stage in route.branches]
    requirements += [(stage, "SinkServer", join, "branches cannot join at") for stage in route.joins]
    for stage, wanted, suitable_kinds, problem in sorted(requirements):
        kinds = {link.instance.kind for link in links.for_server(route[stage].server).values()}
        if not kinds & suitable_kinds:
            return BadRequest(f"{problem} {route[stage]}, which is a {', '.join(sorted(kinds))}: use a {wanted} there")
    for stage in sorted({*route.within, *route.branches}):
        instances = [link.instance for link in links.for_server(route[stage].server).values()]
        text = next(filter(None, (branch_mismatch(route, stage, instance) for instance in instances)), "")
        if text:
            return BadRequest(text)
    return None
