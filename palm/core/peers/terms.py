"""Leadership terms: which instance may lead, for how long, and which commands are too old to obey.

A term is the registry revision at which the leader's key was created, so a later leader has a higher term. It serves as
a fencing token (Kleppmann 2016). A leader times its lease on its own clock, from when it sent the last successful
renewal, and stops before the registry can elect another. It may keep distributing work during a registry outage, since
no election can happen then.

A registry that is wiped or restored from a backup reuses revisions. So each election also writes a term offset to a
permanent key. An instance may find that this key is older than the one it remembers, or that the leader's term is not
the highest it has seen. It then writes its highest term as the offset and deletes the leader's key, in one transaction.
Later terms are the offset plus the revision, which exceeds every term that a live instance remembers. Instances of
earlier releases write no offset. They can follow such a leader, but if one of them is elected, its key is deleted so
that another instance leads.

One case is not handled. A new instance may get the same term as a leader that has not noticed the data loss yet. Both
act as leaders until an instance that knows about both reads the registry and starts a new election.
"""

from __future__ import annotations

LEASE_MARGIN_NS = 500_000_000
"""A leader stops this long before its lease can expire."""

STEP_DOWN_DELAY_NS = 2_000_000_000
"""After a registry outage, how long a leader has to renew its lease once another instance reaches the registry."""

WAKE_UP_GRACE_NS = 1_000_000_000
"""How long an instance needs after a pause to receive everything that was sent to it in the meantime."""


class Leadership:
    """Tracks the highest known term of a server, and whether this instance holds it."""

    __slots__ = ("latest", "term", "until")

    def __init__(self) -> None:
        self.latest = 0
        """The highest election term seen from any source."""
        self.term = 0
        """The latest term that this instance has led, or 0."""
        self.until = 0
        """The time at which this instance's leadership ends, by its own clock."""

    def observe_term(self, term: int) -> bool:
        """Record an election term. Returns False if a later term is known, so that this term's commands must be
        ignored.
        """
        if term < self.latest:
            return False
        self.latest = term
        return True

    def renew(self, term: int, until: int, now: int) -> bool:
        """Record an election win or a lease renewal. Returns False if it is already out of date."""
        if now >= until or not self.observe_term(term):
            return False
        self.term, self.until = term, until
        return True

    def holds(self, now: int) -> bool:
        """Whether the instance may act as the leader now."""
        return now < self.until and self.term == self.latest


class StepDownPolicy:
    """Decides when a leader should step down because other instances or callers cannot reach it.

    Such a leader may still reach the registry and keep its lease, so the other instances report the problem in their
    registry records.
    """

    __slots__ = ("due", "_checked_at", "_heard_at")

    def __init__(self) -> None:
        self.due: int | None = None
        """When to check again, or None while the leader is reachable."""
        self._checked_at = self._heard_at = 0

    def should_step_down(self, is_unreachable: bool, now: int) -> bool:
        """Return whether the leader has been unreachable for longer than a pause of its own process could explain.

        Call this at least once per heartbeat. `is_unreachable` means that a majority currently cannot reach the leader.
        """
        overslept = now - self._checked_at > WAKE_UP_GRACE_NS
        self._checked_at = now
        if overslept or not is_unreachable:
            self._heard_at = now
        left = self._heard_at + WAKE_UP_GRACE_NS - now
        self.due = (
            now + (min(left, WAKE_UP_GRACE_NS // 2) if left > 0 else WAKE_UP_GRACE_NS // 2) if is_unreachable else None
        )
        return left <= 0


class Outage:
    """Helps a leader that cannot reach the registry to distinguish a registry outage from its own network failure.

    Each worker reports for how much longer it considers the registry reachable. Unresponsive workers are ignored, since
    they may be dead. If they are alive, two leaders may distribute work for a while, which only causes duplicate work.
    """

    __slots__ = ("registry_unreachable", "_since", "_until", "_overslept", "_followed")

    def __init__(self) -> None:
        self.registry_unreachable = False
        """True while this instance cannot reach the registry."""
        self._since = self._until = 0
        self._overslept = (0, 0)
        """The term that this instance may resume (0 for none), and when it stopped leading."""
        self._followed = False
        """Whether a worker still accepts this instance as the leader for the term in `_overslept`."""

    def on_pull(self, term: int, in_touch: int, now: int) -> None:
        """Record that a worker accepts the leader of election `term`, and considers the registry reachable for another
        `in_touch` ns.
        """
        if in_touch <= 0:
            self._followed |= term == self._overslept[0]
        else:
            if now >= self._until:
                self._since = now
            self._until = max(self._until, now + in_touch)

    def holds(self, now: int) -> bool:
        """Whether the registry is unreachable for every responding instance, or was until a moment ago."""
        return self.registry_unreachable and (now >= self._until or now < self._since + STEP_DOWN_DELAY_NS)

    def retire(self, term: int, now: int) -> None:
        """Record that this instance has stopped leading.

        Pass its `term` if it stopped only because it was paused and may resume, and 0 otherwise.
        """
        self._overslept, self._followed = (term, now), False

    def returns(self, now: int, *, alone: bool) -> int:
        """Return the election term in which this instance may resume leading after a process pause, or 0 if it may not.

        The instance must have had time to read the messages that arrived during the pause, and the registry must still
        be unreachable. Unless the instance is `alone`, a worker must also still accept it as the leader. Silence is not
        enough, because the other instances may have elected a new leader while this one was cut off.
        """
        term, since = self._overslept
        if not self.registry_unreachable or now < since + WAKE_UP_GRACE_NS or not (alone or self._followed):
            return 0
        self._overslept = (0, 0)
        return term if self.holds(now) else 0
