"""Leader election terms. Terms determine which instance may be the leader and for how long, and make it possible to
recognize commands from an outdated leader.

An election term is a number: the registry revision at which the leader's key was created. A leader that is elected
later always has a higher election term. Because election terms only increase, they serve as fencing tokens (Kleppmann
2016). A leader measures its lease on its own clock, starting from when it sent the last successful renewal, and stops
leading before the registry can elect another leader. A leader may keep distributing work during a registry outage,
since no election can happen without the registry.

A registry that is wiped or restored from a backup reuses revision numbers. To keep election terms increasing even if
the registry loses data, each election also writes a term offset to a permanent registry key. An instance concludes that
the registry has lost data in either of two cases. In the first case, the term offset in the registry is older than the
offset that the instance remembers. In the second case, the leader's term is lower than a term that the instance has
already seen. An instance that detects data loss stores the highest term that it has seen as the new term offset, and
deletes the leader's key in the same transaction. After the registry has lost data, each new election term is the stored
offset plus the registry revision. That sum exceeds every term that a live instance remembers.

There is one known limitation: after the registry loses data, a new instance may be elected with the same term as a
leader that has not noticed the loss yet. Two instances with the same election term both act as leaders, until an
instance that knows about both of them reads the registry and starts a new election.
"""

from __future__ import annotations

from dataclasses import dataclass

LEASE_MARGIN_NS = 500_000_000
"""A safety margin: a leader stops leading this long before its registry lease can expire."""

STEP_DOWN_DELAY_NS = 2_000_000_000
"""The time that a leader has to renew its lease after a registry outage. The period starts when any other instance
first reaches the registry again.
"""

WAKE_UP_GRACE_NS = 1_000_000_000
"""The time that a process is given, after resuming from a freeze, to receive everything that was sent to it during the
freeze.
"""


@dataclass(eq=False, slots=True)
class Leadership:
    """Tracks the highest known election term of a server, and whether this instance is the leader in that term."""

    latest: int = 0
    """The highest election term seen from any source."""
    term: int = 0
    """The latest election term in which this instance was the leader, or 0 if it has never been elected."""
    until: int = 0
    """The time at which this instance's leadership ends, by its own clock."""

    def observe_term(self, term: int) -> bool:
        """Record an election term seen in a message or in the registry. Returns False if a later term is already known,
        in which case the caller must ignore commands from the older term.
        """
        if term < self.latest:
            return False
        self.latest = term
        return True

    def renew(self, term: int, until: int, now: int) -> bool:
        """Record that this instance has won an election or renewed its lease. Returns False if the lease has already
        expired or a later election term is known.
        """
        if now >= until or not self.observe_term(term):
            return False
        self.term, self.until = term, until
        return True

    def is_valid(self, now: int) -> bool:
        """Whether the instance may act as the leader now."""
        return now < self.until and self.term == self.latest


class StepDownPolicy:
    """Decides when a leader should step down because other instances or callers cannot reach it.

    A leader that is cut off from its peers may still reach the registry and keep renewing its lease. An instance that
    cannot reach the leader reports the problem in the instance's own registry record. The leader reads those records to
    decide whether to step down.
    """

    def __init__(self) -> None:
        self.due: int | None = None
        """The time at which `should_step_down()` must be called again, or None while the leader is reachable."""
        self._checked_at = self._reachable_at = 0

    def should_step_down(self, is_unreachable: bool, now: int) -> bool:
        """Return whether the leader has been unreachable for so long that the cause cannot be just a brief freeze of
        the leader's process.

        Call this method at least once per heartbeat interval. `is_unreachable` is true if a majority of the instances
        currently cannot reach the leader.
        """
        was_frozen = now - self._checked_at > WAKE_UP_GRACE_NS
        self._checked_at = now
        if was_frozen or not is_unreachable:
            self._reachable_at = now
        remaining_ns = self._reachable_at + WAKE_UP_GRACE_NS - now
        self.due = (
            now + (min(remaining_ns, WAKE_UP_GRACE_NS // 2) if remaining_ns > 0 else WAKE_UP_GRACE_NS // 2)
            if is_unreachable
            else None
        )
        return remaining_ns <= 0


class Outage:
    """Helps a leader that cannot reach the registry to distinguish a registry outage from its own network failure.

    Each worker tells the leader whether the registry is still reachable from that worker. Unresponsive workers are
    ignored, since they may be dead. If the unresponsive workers are in fact alive and elect a new leader, two leaders
    may distribute work for a while, but the only harm is duplicate work.
    """

    def __init__(self) -> None:
        self.registry_unreachable = False
        """True while this instance cannot reach the registry."""
        self._reachable_since = self._reachable_until = 0
        self._frozen_term = (0, 0)
        """A pair of an election term and the time at which this instance stopped leading. If the instance stepped down
        only because its process was frozen, it may resume leading in the stored term. The stored term is 0 if the
        instance may not resume.
        """
        self._has_follower = False
        """Whether a worker still treats this instance as the leader, although the instance stepped down after its
        process was frozen.
        """

    def on_pull(self, term: int, reachable_for_ns: int, now: int) -> None:
        """Record a worker's report, sent with its request for work.

        `term` is the election term of the leader that the worker follows. `reachable_for_ns` is the number of
        nanoseconds for which the worker will still consider the registry reachable.
        """
        if reachable_for_ns <= 0:
            self._has_follower |= term == self._frozen_term[0]
        else:
            if now >= self._reachable_until:
                self._reachable_since = now
            self._reachable_until = max(self._reachable_until, now + reachable_for_ns)

    def is_ongoing(self, now: int) -> bool:
        """Whether a registry outage is in progress or has only just ended. During an outage, neither this instance nor
        any responding worker can reach the registry.
        """
        return self.registry_unreachable and (
            now >= self._reachable_until or now < self._reachable_since + STEP_DOWN_DELAY_NS
        )

    def on_stepped_down(self, term: int, now: int) -> None:
        """Record that this instance has stopped being the leader.

        If the instance stepped down only because its process was frozen, and is allowed to resume leading, the caller
        passes the instance's election term. Otherwise the caller passes 0.
        """
        self._frozen_term, self._has_follower = (term, now), False

    def term_to_resume(self, now: int, *, alone: bool) -> int:
        """Return the election term in which this instance may resume leading after its process was frozen, or 0 if it
        may not resume.

        To resume leading, the instance must have had time to read the messages that arrived while it was frozen, and
        the registry must still be unreachable. Unless this is the server's only instance (`alone`), a worker must also
        have confirmed that it still treats this instance as the leader. Silence from the workers is not enough,
        because they may have elected a new leader while this instance was cut off.
        """
        term, since = self._frozen_term
        if not self.registry_unreachable or now < since + WAKE_UP_GRACE_NS or not (alone or self._has_follower):
            return 0
        self._frozen_term = (0, 0)
        return term if self.is_ongoing(now) else 0
