"""Watches whether the clients are still there whose messages an instance has. Messages that nobody waits for are not
begun.

A client whose link is closed may only have been cut off, and dial again. So its messages are refused and not dropped,
and it hears of that when it is back. Silence alone means nothing: a client that keeps its GIL is silent, too.
"""

from __future__ import annotations

from typing import Iterable, Mapping

from palm.core.effect import Abandon, Effect, SeekClient, SendControl
from palm.core.message import PROTOCOL_VERSION, JobId, Peer, Welcome
from palm.core.peers.callers import RECONNECT_GRACE_NS, Callers

CHECK_INTERVAL_NS = 500_000_000
"""How often clients are checked (ns)."""


class Presence:
    """`jobs_of` has the clients of which messages are here, each with its jobs."""

    def __init__(self, callers: Callers, jobs_of: Mapping[Peer, Iterable[JobId]]) -> None:
        self._callers = callers
        self._jobs_of = jobs_of
        self.deadline: int | None = None
        """When clients are checked next; None while no message runs."""
        self._sought: set[Peer] = set()
        """Clients whose lease was asked for. Each is asked for once."""

    def watch(self, now: int) -> None:
        """Messages run here from now on."""
        if self.deadline is None:
            self.deadline = now + CHECK_INTERVAL_NS

    def look(self, now: int, *, gives_back: bool, goes_on: bool) -> list[Effect]:
        """After a Tick: check for clients that are silent or have not come back. `goes_on`: messages still run here."""
        if self.deadline is None or now < self.deadline:
            return []
        self.deadline = now + CHECK_INTERVAL_NS if goes_on else None
        quiet = [client for client in self._jobs_of if self._callers.is_quiet(client, now)]
        return self.ask(quiet) + self.leave(now, gives_back=gives_back)

    def ask(self, clients: Iterable[Peer] | None = None) -> list[Effect]:
        """Find out whether these clients (default: all) are there. They are sent a Welcome, which changes nothing and
        comes back undelivered where nobody is."""
        asked = self._jobs_of if clients is None else clients
        return [SendControl(client, Welcome(PROTOCOL_VERSION)) for client in asked if client in self._callers]

    def leave(self, now: int, *, gives_back: bool, patience: int = RECONNECT_GRACE_NS) -> list[Effect]:
        """Stop beginning messages of clients whose link has been closed for `patience` (ns), if these can be sent
        again."""
        departed = self._callers.departed(now, patience)
        if not gives_back:
            return []
        return [Abandon(job, is_over=False) for client in departed for job in self._jobs_of.get(client, ())]

    def seek(self, now: int) -> list[Effect]:
        """Ask the registry whether clients that are gone still have a lease. Each is asked for once."""
        away = [client for client in self._jobs_of if self._callers.is_away(client, now) and client not in self._sought]
        self._sought.update(away)
        return [SeekClient(client) for client in away]
