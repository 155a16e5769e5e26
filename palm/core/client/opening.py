"""Opens a client's jobs: waits until each server of a route has an instance, or says why these cannot run it."""

from __future__ import annotations

from typing import Callable

from palm.core.client.admission import denial_reason
from palm.core.client.jobs import JobState
from palm.core.client.reduction_pipeline import ReductionPipeline
from palm.core.effect import Effect, Ended, Follow, Ready
from palm.core.peers.links import Links


class Opening:
    """Opens the `jobs` of a client. `demand` asks the source of a job for its first payloads."""

    def __init__(
        self,
        jobs: dict[int, JobState],
        links: Links,
        chain: ReductionPipeline,
        demand: Callable[[int, JobState, int], list[Effect]],
    ) -> None:
        self._jobs = jobs
        self._links = links
        self._chain = chain
        self._demand = demand
        self._followed: set[str] = set()
        """Servers whose instances the registry reports."""
        self._listed: set[str] = set()
        """Those whose first list of instances is complete: _listed <= _followed."""
        self._unready: dict[int, JobState] = {}
        """Jobs that wait for an instance of each server on their route."""

    def open(self, number: int, job: JobState, now: int) -> list[Effect]:
        self._jobs[number] = self._unready[number] = job
        effects: list[Effect] = []
        for stage in job.route:
            if stage.server not in self._followed:
                self._followed.add(stage.server)
                effects.append(Follow(stage.server))
        return effects + self._begin(number, job, now)

    def listed(self, server: str, now: int) -> list[Effect]:
        self._listed.add(server)
        return self.go_on(now)

    def close(self, number: int) -> None:
        self._unready.pop(number, None)

    def go_on(self, now: int) -> list[Effect]:
        """Begin the jobs whose servers are all there."""
        return [effect for number, job in list(self._unready.items()) for effect in self._begin(number, job, now)]

    def _begin(self, number: int, job: JobState, now: int) -> list[Effect]:
        """Begin this job if it can begin."""
        if job.ended:
            del self._unready[number]
            return []
        if any(not self._links.of(stage.server) for stage in job.route):
            return []
        self.apply_at_most_once(job)
        refusal = denial_reason(job.route, self._links) or self._chain.denial_reason(job)
        if refusal is not None:
            if not all(stage.server in self._listed for stage in job.route):
                return []  # the instance that has the function may be the next on the list
            del self._jobs[number], self._unready[number]
            return [Ended(number, refusal)]
        job.ready = True
        del self._unready[number]
        job.progress_at = now
        self._chain.divide(job)
        return [Ready(number), *self._demand(number, job, now)]

    def apply_at_most_once(self, job: JobState) -> None:
        """Apply `forbid_repeats` where an instance says that a function of the route must not run twice."""
        for stage in job.route:
            if any(stage.function in link.instance.once for link in self._links.of(stage.server).values()):
                job.forbid_repeats()
