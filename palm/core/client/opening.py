"""Starts each job of a client once every server on the job's route has an instance, or rejects the job if its route is
invalid.
"""

from __future__ import annotations

from typing import Callable

from palm.core.client.admission import denial_reason
from palm.core.client.jobs import JobState
from palm.core.client.reduction_pipeline import ReductionPipeline
from palm.core.effect import Effect, Ended, Ready, WatchServer
from palm.core.peers.links import Links


class JobStarter:
    """Holds new jobs until they can start. The `request_input` callback is used to request a job's first payloads."""

    def __init__(
        self,
        jobs: dict[int, JobState],
        links: Links,
        pipeline: ReductionPipeline,
        request_input: Callable[[int, JobState, int], list[Effect]],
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

    def open(self, number: int, job: JobState, now: int) -> list[Effect]:
        self._jobs[number] = self._unready[number] = job
        effects: list[Effect] = []
        for stage in job.route:
            if stage.server not in self._watched:
                self._watched.add(stage.server)
                effects.append(WatchServer(stage.server))
        return effects + self._try_start(number, job, now)

    def on_listed(self, server: str, now: int) -> list[Effect]:
        self._listed.add(server)
        return self.start_ready_jobs(now)

    def close(self, number: int) -> None:
        self._unready.pop(number, None)

    def start_ready_jobs(self, now: int) -> list[Effect]:
        """Start each waiting job if every server on its route has a running instance."""
        return [effect for number, job in list(self._unready.items()) for effect in self._try_start(number, job, now)]

    def _try_start(self, number: int, job: JobState, now: int) -> list[Effect]:
        """Start the job if all servers on its route are available. Reject the job if its route is invalid."""
        if job.ended:
            del self._unready[number]
            return []
        if any(not self._links.for_server(stage.server) for stage in job.route):
            return []
        self.apply_at_most_once(job)
        error = denial_reason(job.route, self._links) or self._pipeline.denial_reason(job)
        if error is not None:
            if not all(stage.server in self._listed for stage in job.route):
                return []  # an instance that has the function may not have been listed yet
            del self._jobs[number], self._unready[number]
            return [Ended(number, error)]
        job.ready = True
        del self._unready[number]
        job.progress_at = now
        self._pipeline.split_route(job)
        return [Ready(number), *self._request_input(number, job, now)]

    def apply_at_most_once(self, job: JobState) -> None:
        """Make the job at-most-once if any instance declares one of the route's functions to be at-most-once."""
        for stage in job.route:
            if any(stage.function in link.instance.once for link in self._links.for_server(stage.server).values()):
                job.make_at_most_once()
