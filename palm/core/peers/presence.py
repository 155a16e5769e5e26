"""Detects clients that have disconnected, so that an instance does not start messages whose results cannot be
delivered.

A disconnected client may reconnect. So its messages are rejected rather than dropped, and it receives the rejections
when it is back. Missing heartbeats do not prove a disconnect, because a client that holds the GIL sends none either.
"""

from __future__ import annotations

from typing import Iterable, Mapping

from palm.core.effect import Abandon, Effect, SeekClient, SendControl
from palm.core.message import PROTOCOL_VERSION, JobId, Peer, Welcome
from palm.core.peers.callers import RECONNECT_GRACE_NS, Callers

CHECK_INTERVAL_NS = 500_000_000
"""How often clients are checked."""


class Presence:
    """Periodically checks whether clients are connected. `jobs_of` maps each client with messages here to its jobs."""

    def __init__(self, callers: Callers, jobs_of: Mapping[Peer, Iterable[JobId]]) -> None:
        self._callers = callers
        self._jobs_of = jobs_of
        self.deadline: int | None = None
        """When clients are checked next; None while no message runs."""
        self._sought: set[Peer] = set()
        """The clients whose lease has been looked up. Each is looked up only once."""

    def watch(self, now: int) -> None:
        """Start the periodic checks, because messages are running."""
        if self.deadline is None:
            self.deadline = now + CHECK_INTERVAL_NS

    def tick(self, now: int, *, can_reject: bool, has_work: bool) -> list[Effect]:
        """Probe unresponsive clients and abandon the jobs of disconnected ones, if a check is due.

        `has_work` means that messages are still running, so another check is needed.
        """
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = now + CHECK_INTERVAL_NS if has_work else None
        quiet = [client for client in self._jobs_of if self._callers.is_quiet(client, now)]
        return self.probe(quiet) + self.abandon_departed(now, can_reject=can_reject)

    def probe(self, clients: Iterable[Peer] | None = None) -> list[Effect]:
        """Probe these clients, or all clients, with a `Welcome` message. Clients ignore it, but sending it fails if the
        client is gone.
        """
        asked = self._jobs_of if clients is None else clients
        return [SendControl(client, Welcome(PROTOCOL_VERSION)) for client in asked if client in self._callers]

    def abandon_departed(self, now: int, *, can_reject: bool, patience: int = RECONNECT_GRACE_NS) -> list[Effect]:
        """Abandon the unstarted messages of clients that have been disconnected for `patience` ns, if `can_reject`."""
        departed = self._callers.departed(now, patience)
        if not can_reject:
            return []
        return [Abandon(job, is_over=False) for client in departed for job in self._jobs_of.get(client, ())]

    def look_up_leases(self, now: int) -> list[Effect]:
        """Ask the registry whether disconnected clients still have a lease."""
        away = [client for client in self._jobs_of if self._callers.is_away(client, now) and client not in self._sought]
        self._sought.update(away)
        return [SeekClient(client) for client in away]
