"""Tracks the instances that can run a job's splits."""

from __future__ import annotations

import time

from palm.core.message import Instance, Peer
from palm.core.text.names import SHIPPED
from palm.errors import BadRequest
from palm.messaging.core import ClientCore
from palm.named_jobs.job_threads import JobThreads

AVOID_S = 30.0
"""How long a worker that could not reach the files gets no splits, and how long a job waits for one that may."""


class Workers:
    """The instances of a server that have the internal `function` for the job's splits, and are not draining.

    The attributes change only under `JobThreads.changed`.

    Attributes:
        avoided: The workers that get no splits for now. The client's load balancer reads this very set.
        has_instances: Whether the server has any instance, even one that is draining.
    """

    def __init__(self, core: ClientCore, threads: JobThreads, server: str, function: str) -> None:
        self.function = function
        self.avoided: set[Peer] = set()
        self.has_instances = False
        self._core = core
        self._threads = threads
        self._server = server
        self._instances: dict[Peer, Instance] = {}
        self._failed_at: dict[Peer, float] = {}
        self._allowed_at = time.monotonic()
        self._expects_workers = False
        self._listed: list[Instance] = []
        self.refresh()

    def __len__(self) -> int:
        return len(self._instances)

    @property
    def usable(self) -> set[Peer]:
        return self._instances.keys() - self.avoided

    def refresh(self) -> None:
        """Look the instances up again, and give those that were avoided long enough another chance."""
        core = self._core
        engine = core.run_steps(core.connect)
        links = core.run_steps(lambda wake: core.call_on_io_thread(wake, engine.node.instances))
        links = [link for link in links if link.instance.server == self._server]
        allowed = [link for link in links if link.instance.has_split_function(self.function)]
        now = time.monotonic()
        # Like any job, this one waits for a server that has no instances.
        if not links or allowed:
            self._allowed_at = now
        self._expects_workers = not links or any(link.instance.runs_splits(self.function) for link in allowed)
        instances = [
            link.instance for link in allowed if link.instance.runs_splits(self.function) and not link.draining
        ]
        with self._threads.changed:
            self._instances = {instance.peer: instance for instance in instances}
            self.has_instances = bool(links)
            self._listed = [link.instance for link in links]
            for peer, failed_at in list(self._failed_at.items()):
                if now - failed_at >= AVOID_S:
                    del self._failed_at[peer]
                    self.avoided.discard(peer)
            self._threads.changed.notify_all()

    def avoid(self, peer: Peer) -> None:
        with self._threads.changed:
            self._failed_at[peer] = time.monotonic()
            self.avoided.add(peer)

    def check_any_allowed(self) -> None:
        """Raise BadRequest if the server has instances, but none is a worker. Those that restart are waited for."""
        if not self._expects_workers:
            raise self._missing_permission()

    def check_still_allowed(self) -> None:
        """Raise BadRequest if all instances of the server have lacked the function for `AVOID_S`."""
        if time.monotonic() - self._allowed_at >= AVOID_S:
            raise self._missing_permission()

    def _missing_permission(self) -> BadRequest:
        if self.function == SHIPPED:
            return self._refusal_of_shipping()
        return BadRequest(
            f"no instance of {self._server!r} may read and write files: start it with `palm run "
            '--allow-files PATH`, use direct="shipped" (or --shipped) to send it the files, '
            "or omit direct=True"
        )

    def _refusal_of_shipping(self) -> BadRequest:
        remedy = 'omit direct="shipped"'
        if not all(instance.takes_shipped for instance in self._listed):
            remedy = f"start one without --no-shipped-jobs, or {remedy}"
        return BadRequest(f"no worker of {self._server!r} takes shipped jobs: {remedy}")
