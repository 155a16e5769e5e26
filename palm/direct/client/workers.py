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

    With `must_select`, those that lack the option `select` get no splits. The attributes change only
    under `JobThreads.changed`.

    Attributes:
        avoided: The workers that get no splits for now. The client's load balancer reads this very set.
        are_all_current: Whether no instance of release 0.7.0 may have a split.
        has_instances: Whether the server has any instance, even one that is draining.
        must_be_current: Whether the job has an option that such an instance would get wrong.
    """

    def __init__(self, core: ClientCore, threads: JobThreads, server: str, function: str, *, must_select: bool) -> None:
        self.function = function
        self.avoided: set[Peer] = set()
        self.are_all_current = False
        self.has_instances = False
        self.must_be_current = must_select
        self._must_select = must_select
        self._core = core
        self._threads = threads
        self._server = server
        self._instances: dict[Peer, Instance] = {}
        self._failed_at: dict[Peer, float] = {}
        self._outdated: set[Peer] = set()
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
        outdated = {link.instance.peer for link in allowed if not self._is_current(link.instance)}
        are_all_current = self.function == SHIPPED or all(link.instance.has_current_splits for link in allowed)
        if self.must_be_current:
            allowed = [link for link in allowed if link.instance.peer not in outdated]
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
            self.are_all_current = are_all_current
            self.has_instances = bool(links)
            self._listed = [link.instance for link in links]
            for peer, failed_at in list(self._failed_at.items()):
                if now - failed_at >= AVOID_S:
                    del self._failed_at[peer]
                    self.avoided.discard(peer)
            if self.must_be_current:
                self._outdated |= outdated
                self.avoided |= self._outdated
            self._threads.changed.notify_all()

    def require_current(self) -> None:
        """Give no splits to instances of release 0.7.0. Raises BadRequest if there are only such instances."""
        self.must_be_current = True
        self.refresh()
        self.check_any_allowed()

    def is_outdated(self, peer: Peer) -> bool:
        """Whether this instance cannot decode the job's requests."""
        return peer in self._outdated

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

    def _is_current(self, instance: Instance) -> bool:
        if self.function == SHIPPED:
            return True
        return instance.selects_columns if self._must_select else instance.has_current_splits

    def _missing_permission(self) -> BadRequest:
        if self.function == SHIPPED:
            return self._refusal_of_shipping()
        if self._outdated and self._must_select:
            return BadRequest(
                f"the instances of {self._server!r} that may read and write files have a release up to 0.8.0, which "
                "lacks select=: upgrade them, or omit direct=True"
            )
        if self._outdated:
            return BadRequest(
                f"the instances of {self._server!r} that may read and write files have release 0.7.0, which lacks this "
                "job's options or tables: upgrade them, or omit direct=True"
            )
        return BadRequest(
            f"no instance of {self._server!r} may read and write files: start it with `palm run "
            '--allow-files PATH` (a release after 0.6.0), use direct="shipped" (or --shipped) to send it the files, '
            "or omit direct=True"
        )

    def _refusal_of_shipping(self) -> BadRequest:
        remedies = []
        if any(instance.takes_shipped is None for instance in self._listed):
            remedies.append("upgrade those of older releases, which lack them up to 0.14.0")
        if any(instance.takes_shipped is False for instance in self._listed):
            remedies.append("start one without --no-shipped-jobs")
        remedies.append('omit direct="shipped"')
        return BadRequest(f"no worker of {self._server!r} takes shipped jobs: {', or '.join(remedies)}")
