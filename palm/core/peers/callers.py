"""The peers that may send to an instance: those that said Hello and still send heartbeats, and clients that are known
only by their jobs.

A caller sends a heartbeat every half second. One that stays silent is forgotten, with all that is held for it.
"""

from __future__ import annotations

from typing import Container

from palm.core.message import PROTOCOL_VERSION, Hello, Peer, Refused, Welcome

FORGET_SILENT_CALLER_NS = 30_000_000_000
"""A caller that was silent this long (ns) is forgotten, with its jobs."""

RECONNECT_GRACE_NS = 1_000_000_000
"""A caller whose connection broke is heard again within this time (ns) of its last message: ZeroMQ dials again after
0.1 s, and then the next heartbeat is due."""


class Callers:
    def __init__(self, *, peer: Peer, server: str, cluster: str) -> None:
        self._peer = peer
        self._server = server
        self._cluster = cluster
        self._heard: dict[Peer, int] = {}
        """The linked callers, each with the time when it was last heard."""
        # Clients that have messages here and no link, with since when: they too are forgotten in time.
        self._absent: dict[Peer, int] = {}
        # Whose link is closed, with when they were heard last; and those of them that did not return.
        self._lost: dict[Peer, int] = {}
        self._gone: dict[Peer, None] = {}
        """Callers that were in `_lost` and did not return in time."""
        # Who waits for this server's leader and does not hear it, with whom it means. Each is in `_heard`.
        self._missing: dict[Peer, str] = {}
        self._paced: dict[Peer, bool] = {}
        """The callers that keep send windows. False for one that is draining, and so takes no messages back."""
        self.deadline: int | None = None
        """When `silent` must be called next; None while there are no callers."""

    def __contains__(self, peer: Peer) -> bool:
        return peer in self._heard

    def greeted(self, peer: Peer, hello: Hello, now: int) -> Welcome | Refused:
        refusal = self._refusal(hello)
        self._missing.pop(peer, None)
        if refusal is not None:
            self._heard.pop(peer, None)
            return refusal
        self._heard[peer] = now
        for known in (self._absent, self._lost, self._gone):
            known.pop(peer, None)
        if hello.paced:
            self._paced.setdefault(peer, True)
        self._look_later(now)
        return Welcome(PROTOCOL_VERSION)

    def _look_later(self, now: int) -> None:
        if self.deadline is None:
            self.deadline = now + FORGET_SILENT_CALLER_NS

    def _refusal(self, hello: Hello) -> Refused | None:
        if hello.expects != self._peer:
            return Refused("NOT_ME", f"this is {self._peer} of server {self._server}, not {hello.expects!r:.80}")
        if hello.version != PROTOCOL_VERSION:
            return Refused(
                "VERSION",
                f"this instance speaks protocol {PROTOCOL_VERSION}, you speak {hello.version}: "
                "install one release on both",
            )
        if hello.cluster != self._cluster:
            return Refused("CLUSTER", f"this instance is of namespace {self._cluster!r}, not {hello.cluster!r:.140}")
        return None

    def heard(self, peer: Peer, now: int) -> bool:
        """Note that the caller sent something. False where it never said Hello."""
        if peer not in self._heard:
            return False
        self._heard[peer] = now
        return True

    def is_paced(self, peer: Peer) -> bool:
        """Whether the caller wants `Done` reports."""
        return peer in self._paced

    def takes_back(self, peer: Peer | None) -> bool:
        """Whether messages can be returned to the caller, for it to send them to another instance."""
        return peer is not None and peer in self._heard and self._paced.get(peer, False)

    def mark_draining(self, peer: Peer) -> None:
        if peer in self._paced:
            self._paced[peer] = False

    def known_by_jobs(self, client: Peer, now: int) -> None:
        """The instance holds messages of this client. If the client has no link, the time until it is forgotten begins
        now, unless it has begun already."""
        if client not in self._heard:
            self._absent.setdefault(client, now)
            self._look_later(now)

    def heard_of(self, client: Peer, now: int) -> None:
        """Another instance still sends messages of this client, so it is not forgotten yet."""
        if client in self._absent:
            self._absent[client] = now

    def lost(self, peer: Peer, now: int) -> None:
        """The link of this caller is closed. The caller may live, and dial again."""
        heard = self._heard.pop(peer, None)
        self._missing.pop(peer, None)
        if heard is not None:
            self._lost[peer] = heard
            self._absent.setdefault(peer, now)

    def misses(self, peer: Peer, leader: str) -> None:
        """The caller waits for `leader`, the leader of this server, and does not hear it. Empty: it misses nobody."""
        if leader:
            self._missing[peer] = leader
        else:
            self._missing.pop(peer, None)

    def missed(self, now: int) -> str:
        """The leader that one of the callers heard here does not hear; "" where there is none."""
        return next((leader for peer, leader in self._missing.items() if not self.is_quiet(peer, now)), "")

    def is_quiet(self, peer: Peer, now: int) -> bool:
        """Whether the peer has missed a heartbeat: its link may be closed."""
        return now - self._heard.get(peer, now) >= RECONNECT_GRACE_NS

    def are_silent(self, now: int, *, but: Container[Peer]) -> bool:
        """Whether there are callers beside those in `but`, and all of them missed a heartbeat or have no link."""
        others = [peer for peer in (*self._heard, *self._absent) if peer not in but]
        return bool(others) and all(self.is_quiet(peer, now) for peer in others if peer in self._heard)

    def departed(self, now: int, patience: int = RECONNECT_GRACE_NS) -> list[Peer]:
        """The callers whose links have been closed for `patience` (ns). Each is returned once."""
        departed = [peer for peer, heard in self._lost.items() if now - heard >= patience]
        for peer in departed:
            del self._lost[peer]
            self._gone[peer] = None
        return departed

    def is_gone(self, peer: Peer) -> bool:
        """Whether `departed` returned the peer and it has not come back."""
        return peer in self._gone

    def is_away(self, peer: Peer, now: int) -> bool:
        """Whether it is gone, or known only by its jobs for longer than it takes to dial."""
        return peer in self._gone or now - self._absent.get(peer, now) >= RECONNECT_GRACE_NS

    def silent(self, now: int) -> list[Peer]:
        """Forget the callers that have been silent for too long, and return them."""
        if self.deadline is None or now < self.deadline:
            return []
        last_word = {**self._absent, **self._heard}
        silent = [peer for peer, heard in last_word.items() if now - heard >= FORGET_SILENT_CALLER_NS]
        for peer in silent:
            self._missing.pop(peer, None)
            for known in (self._heard, self._absent, self._lost, self._gone, self._paced):
                known.pop(peer, None)
        self.deadline = None
        if self._heard or self._absent:
            self._look_later(now)
        return silent
