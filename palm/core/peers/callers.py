"""Tracks the peers that send messages to an instance."""

from __future__ import annotations

from typing import Container

from palm.core.message import PROTOCOL_VERSION, Hello, Peer, Refused, Welcome

FORGET_SILENT_CALLER_NS = 30_000_000_000
"""The state of a caller and its jobs is dropped if the caller sends nothing for this long."""

RECONNECT_GRACE_NS = 1_000_000_000
"""A live caller whose connection broke responds again within this time. ZeroMQ reconnects after 0.1 s, and a heartbeat
follows.
"""


class Callers:
    """Handles the handshake with callers, and detects when they disconnect or stop responding.

    A caller must send `Hello` before anything else, and then sends a heartbeat every half second. Clients whose
    messages arrive through another instance are tracked too. The state of an unresponsive caller is eventually dropped
    to free memory.
    """

    def __init__(self, *, peer: Peer, server: str, cluster: str) -> None:
        self._peer = peer
        self._server = server
        self._cluster = cluster
        self._heard_at: dict[Peer, int] = {}
        """When each connected caller last sent something."""
        # Clients that have messages here but no connection, and since when. They are eventually forgotten too.
        self._absent: dict[Peer, int] = {}
        # When each disconnected caller last sent something.
        self._lost: dict[Peer, int] = {}
        self._gone: dict[Peer, None] = {}
        """Callers that were in `_lost` and did not reconnect in time."""
        # Connected callers that cannot reach this server's leader, with that leader's id.
        self._unreachable_leaders: dict[Peer, str] = {}
        self._paced: dict[Peer, bool] = {}
        """Maps each caller that uses flow control to whether messages may be returned to it. They may not if the caller
        is shutting down.
        """
        self.deadline: int | None = None
        """The time at which `silent` must be called next; None while there are no callers."""

    def __contains__(self, peer: Peer) -> bool:
        return peer in self._heard_at

    def on_hello(self, peer: Peer, hello: Hello, now: int) -> Welcome | Refused:
        refusal = self._refusal(hello)
        self._unreachable_leaders.pop(peer, None)
        if refusal is not None:
            self._heard_at.pop(peer, None)
            return refusal
        self._heard_at[peer] = now
        for known in (self._absent, self._lost, self._gone):
            known.pop(peer, None)
        if hello.paced:
            self._paced.setdefault(peer, True)
        self._schedule_check(now)
        return Welcome(PROTOCOL_VERSION)

    def _schedule_check(self, now: int) -> None:
        if self.deadline is None:
            self.deadline = now + FORGET_SILENT_CALLER_NS

    def _refusal(self, hello: Hello) -> Refused | None:
        if hello.expects != self._peer:
            return Refused("NOT_ME", f"this is {self._peer} of server {self._server}, not {hello.expects!r:.80}")
        if hello.version != PROTOCOL_VERSION:
            return Refused(
                "VERSION",
                f"this instance speaks protocol {PROTOCOL_VERSION}, you speak {hello.version}: "
                "install the same release on both",
            )
        if hello.cluster != self._cluster:
            return Refused("CLUSTER", f"this instance is in namespace {self._cluster!r}, not {hello.cluster!r:.140}")
        return None

    def on_message(self, peer: Peer, now: int) -> bool:
        """Record that the caller has sent something. Returns False if it has not sent `Hello`."""
        if peer not in self._heard_at:
            return False
        self._heard_at[peer] = now
        return True

    def is_paced(self, peer: Peer) -> bool:
        """Whether the caller uses flow control, and so needs `Done` reports for its finished messages."""
        return peer in self._paced

    def paced(self) -> list[Peer]:
        """Return the connected callers that use flow control."""
        return [peer for peer in self._paced if peer in self._heard_at]

    def takes_back(self, peer: Peer | None) -> bool:
        """Whether messages can be returned to the caller, for it to send them to another instance."""
        return peer is not None and peer in self._heard_at and self._paced.get(peer, False)

    def mark_draining(self, peer: Peer) -> None:
        if peer in self._paced:
            self._paced[peer] = False

    def known_by_jobs(self, client: Peer, now: int) -> None:
        """Record that this instance holds messages of the client. If it is not connected, start its inactivity
        timeout.
        """
        if client not in self._heard_at:
            self._absent.setdefault(client, now)
            self._schedule_check(now)

    def on_relayed_message(self, client: Peer, now: int) -> None:
        """Restart the inactivity timeout of a client whose messages still arrive through another instance."""
        if client in self._absent:
            self._absent[client] = now

    def lost(self, peer: Peer, now: int) -> None:
        """Record that the caller's connection has closed. It may still reconnect."""
        heard = self._heard_at.pop(peer, None)
        self._unreachable_leaders.pop(peer, None)
        if heard is not None:
            self._lost[peer] = heard
            self._absent.setdefault(peer, now)

    def set_unreachable_leader(self, peer: Peer, leader: str) -> None:
        """Record that the caller is waiting for `leader` and cannot reach it. An empty string clears the record."""
        if leader:
            self._unreachable_leaders[peer] = leader
        else:
            self._unreachable_leaders.pop(peer, None)

    def unreachable_leader(self, now: int) -> str:
        """Return the leader that a responsive caller cannot reach, or "" if there is none."""
        return next((leader for peer, leader in self._unreachable_leaders.items() if not self.is_quiet(peer, now)), "")

    def is_quiet(self, peer: Peer, now: int) -> bool:
        """Whether the peer has missed a heartbeat, so that its connection may be closed."""
        return now - self._heard_at.get(peer, now) >= RECONNECT_GRACE_NS

    def are_silent(self, now: int, *, but: Container[Peer]) -> bool:
        """Whether there are callers other than those in `but`, and all have missed a heartbeat or disconnected."""
        others = [peer for peer in (*self._heard_at, *self._absent) if peer not in but]
        return bool(others) and all(self.is_quiet(peer, now) for peer in others if peer in self._heard_at)

    def departed(self, now: int, patience: int = RECONNECT_GRACE_NS) -> list[Peer]:
        """Return the callers that have been disconnected for `patience` ns. Each is returned only once."""
        departed = [peer for peer, heard in self._lost.items() if now - heard >= patience]
        for peer in departed:
            del self._lost[peer]
            self._gone[peer] = None
        return departed

    def is_gone(self, peer: Peer) -> bool:
        """Whether `departed` has returned the peer and it has not reconnected since."""
        return peer in self._gone

    def is_away(self, peer: Peer, now: int) -> bool:
        """Whether the peer has departed, or has been without a connection for longer than it takes to connect."""
        return peer in self._gone or now - self._absent.get(peer, now) >= RECONNECT_GRACE_NS

    def silent(self, now: int) -> list[Peer]:
        """Forget the callers that have sent nothing for too long, and return them."""
        if self.deadline is None or now < self.deadline:
            return []
        last_word = {**self._absent, **self._heard_at}
        silent = [peer for peer, heard in last_word.items() if now - heard >= FORGET_SILENT_CALLER_NS]
        for peer in silent:
            self._unreachable_leaders.pop(peer, None)
            for known in (self._heard_at, self._absent, self._lost, self._gone, self._paced):
                known.pop(peer, None)
        self.deadline = None
        if self._heard_at or self._absent:
            self._schedule_check(now)
        return silent
