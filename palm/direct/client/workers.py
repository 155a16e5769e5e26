"""Tracks the instances that can run a job's splits."""

from __future__ import annotations

import time

from palm.core.message import Instance, Peer
from palm.errors import BadRequest
from palm.named_jobs.shared_state import SharedState

AVOID_S = 30.0
"""How long a worker that could not reach the files gets no splits, and how long a job waits for one that may."""


class Workers:
    """The instances of a server that were started with `--allow-files`, and are not draining.

    The attributes change only under `SharedState.changed`.

    Attributes:
        avoided: The workers that get no splits for now. The client's load balancer reads this very set.
    """

    def __init__(self, shared: SharedState, server: str) -> None:
        self.avoided: set[Peer] = set()
        self._shared = shared
        self._server = server
        self._instances: dict[Peer, Instance] = {}
        self._failed_at: dict[Peer, float] = {}
        self._allowed_at = time.monotonic()
        self.refresh()

    def __len__(self) -> int:
        return len(self._instances)

    @property
    def usable(self) -> set[Peer]:
        return self._instances.keys() - self.avoided

    def refresh(self) -> None:
        """Look the instances up again, and give those that were avoided long enough another chance."""
        core = self._shared.core
        engine = core.run_steps(core.connect)
        links = core.run_steps(lambda wake: core.call_on_io_thread(wake, engine.node.instances))
        links = [link for link in links if link.instance.server == self._server]
        now = time.monotonic()
        # Like any job, this one waits for a server that has no instances.
        if not links or any(link.instance.allows_files for link in links):
            self._allowed_at = now
        instances = [link.instance for link in links if link.instance.runs_splits and not link.draining]
        with self._shared.changed:
            self._instances = {instance.peer: instance for instance in instances}
            for peer, failed_at in list(self._failed_at.items()):
                if now - failed_at >= AVOID_S:
                    del self._failed_at[peer]
                    self.avoided.discard(peer)
            self._shared.changed.notify_all()

    def avoid(self, peer: Peer) -> None:
        with self._shared.changed:
            self._failed_at[peer] = time.monotonic()
            self.avoided.add(peer)

    def check_any_allowed(self) -> None:
        """Raise BadRequest if there is no worker now."""
        if not self._instances:
            raise self._missing_permission()

    def check_still_allowed(self) -> None:
        """Raise BadRequest if all instances of the server have lacked `--allow-files` for `AVOID_S`."""
        if time.monotonic() - self._allowed_at >= AVOID_S:
            raise self._missing_permission()

    def _missing_permission(self) -> BadRequest:
        return BadRequest(
            f"no instance of {self._server!r} may read and write files: start it with `palm run "
            "--allow-files PATH` (a release after 0.6.0), or omit direct=True"
        )
