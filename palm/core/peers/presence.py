"""Detects clients that have disconnected, so that an instance does not start messages whose results cannot be
delivered.

A disconnected client may reconnect, so the instance rejects the client's messages instead of silently dropping them.
The client receives the rejections after reconnecting. Missing heartbeats alone do not prove that a client has
disconnected, because a client also stops sending heartbeats while other code in its process holds the GIL.
"""

from __future__ import annotations

from typing import Iterable, Mapping

from palm.core.effect import Abandon, Effect, SendControl, WatchClient
from palm.core.message import PROTOCOL_VERSION, JobId, Peer, Welcome
from palm.core.peers.callers import RECONNECT_GRACE_NS, Callers

CHECK_INTERVAL_NS = 500_000_000
"""The interval between checks for disconnected clients."""


class Presence:
    """Periodically checks whether clients are still connected. `jobs_of` maps each client that has messages at this
    instance to the client's jobs.
    """

    def __init__(self, callers: Callers, jobs_of: Mapping[Peer, Iterable[JobId]]) -> None:
        self._callers = callers
        self._jobs_of = jobs_of
        self.deadline: int | None = None
        """The time of the next check for disconnected clients, or None while no message is being processed."""
        self._looked_up: set[Peer] = set()
        """The disconnected clients that have already been looked up in the registry. Each client is looked up only
        once for each disconnection.
        """

    def watch(self, now: int) -> None:
        """Start checking periodically for disconnected clients. Call this method when the instance starts processing
        messages.
        """
        if self.deadline is None:
            self.deadline = now + CHECK_INTERVAL_NS

    def tick(self, now: int, *, can_reject: bool, has_work: bool) -> list[Effect]:
        """If a check is due, probe the unresponsive clients and abandon the jobs of the disconnected clients.

        `has_work` is true if messages are still being processed, in which case another check is scheduled.
        """
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = now + CHECK_INTERVAL_NS if has_work else None
        quiet = [client for client in self._jobs_of if self._callers.has_missed_heartbeat(client, now)]
        return self.probe(quiet) + self.abandon_departed(now, can_reject=can_reject)

    def probe(self, clients: Iterable[Peer] | None = None) -> list[Effect]:
        """Test the connections to the given clients, or to all clients, by sending each a `Welcome` message.

        A connected client ignores the extra `Welcome`, but the send fails if the client has disconnected.
        """
        probed = self._jobs_of if clients is None else clients
        return [SendControl(client, Welcome(PROTOCOL_VERSION)) for client in probed if client in self._callers]

    def abandon_departed(self, now: int, *, can_reject: bool, grace_ns: int = RECONNECT_GRACE_NS) -> list[Effect]:
        """Abandon the unstarted messages of clients that have been disconnected for at least `grace_ns` nanoseconds. No
        messages are abandoned if `can_reject` is false.
        """
        departed = self._callers.pop_departed(now, grace_ns)
        if not can_reject:
            return []
        return [Abandon(job, is_over=False) for client in departed for job in self._jobs_of.get(client, ())]

    def forget(self, client: Peer) -> None:
        """Forget that the client was looked up, because it has reconnected or is gone."""
        self._looked_up.discard(client)

    def look_up_leases(self, now: int, clients: Iterable[Peer] | None = None) -> list[Effect]:
        """Ask the registry whether the disconnected ones among the given clients, or among all, are still alive, that
        is, whether their leases have not expired.
        """
        disconnected = [
            client
            for client in (self._jobs_of if clients is None else clients)
            if self._callers.is_disconnected(client, now) and client not in self._looked_up
        ]
        self._looked_up.update(disconnected)
        return [WatchClient(client) for client in disconnected]
