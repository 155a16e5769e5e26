"""Terms: who may lead, until when, and whose commands are too old to be obeyed.

A term is the registry's revision at which a leader's key was created, so a later leader has a higher term. A registry
that comes back empty or from a backup counts revisions anew. So each election also writes, in a key that stays, how
terms are counted. An instance may find that this key is older than what it remembers, or that a leader's term is not
above all that it has heard of. It then writes the highest of these terms there and deletes the leader's key, in one
transaction. From then on a term is that number plus the revision, so the next leader's term is above every one that any
living instance remembers. Instances of earlier releases write no such number: they follow these leaders, and where one
of them is elected under such a number, its key is deleted so that another one leads. One gap is left: a newcomer that
knows of nobody can get, by a revision that comes twice, the term of a leader that has not heard of the loss yet. Both
act until an instance that knows of both looks at the registry, and starts a new election.

A leader measures its time on its own clock, from the sending of the last renewal that was answered, and stops before
the registry can let anyone else lead (locks without fencing are not safe; Kleppmann, 2016). Handing out work needs
less: it goes on while nobody has a registry to elect anyone with. This file knows no registry.
"""

from __future__ import annotations

LEASE_MARGIN_NS = 500_000_000
"""A leader stops this long (ns) before its lease can end."""

STEP_DOWN_DELAY_NS = 2_000_000_000
"""A leader that the registry does not answer goes on for this long (ns) after a sibling reaches it again: its own
renewal may be on its way."""

WAKE_UP_GRACE_NS = 1_000_000_000
"""This long (ns) after it slept, an instance has received all that came meanwhile."""


class Leadership:
    """What one instance knows of the terms of its server."""

    __slots__ = ("latest", "term", "until")

    def __init__(self) -> None:
        self.latest = 0
        """The highest term that was heard of, from anybody: term <= latest while this instance leads."""
        self.term = 0
        """The latest term in which this instance led; 0 where it never did."""
        self.until = 0
        """The instance may lead until then, by its own clock."""

    def heard_of(self, term: int) -> bool:
        """Note a term. False where a later one is known: commands of that term must not be obeyed."""
        if term < self.latest:
            return False
        self.latest = term
        return True

    def take(self, term: int, until: int, now: int) -> bool:
        """The instance was elected, or its lease was renewed. Returns whether it leads now: the news may come too
        late."""
        if now >= until or not self.heard_of(term):
            return False
        self.term, self.until = term, until
        return True

    def holds(self, now: int) -> bool:
        """Whether the instance may act as the leader now."""
        return now < self.until and self.term == self.latest


class StepDownPolicy:
    """Decides whether a leader steps aside because others do not hear it. Such a leader may still reach the registry
    and keep its lease, so the others say so in their records there, also for callers."""

    __slots__ = ("due", "_looked_at", "_heard_at")

    def __init__(self) -> None:
        self.due: int | None = None
        """When to look again; None while everybody hears the leader."""
        self._looked_at = self._heard_at = 0

    def lasts(self, unheard: bool, now: int) -> bool:
        """Called at least once for each heartbeat. `unheard`: most do not hear the leader. Returns whether that has
        lasted so long that it is not just the leader's own sleep."""
        overslept = now - self._looked_at > WAKE_UP_GRACE_NS
        self._looked_at = now
        if overslept or not unheard:
            self._heard_at = now
        left = self._heard_at + WAKE_UP_GRACE_NS - now
        self.due = now + (min(left, WAKE_UP_GRACE_NS // 2) if left > 0 else WAKE_UP_GRACE_NS // 2) if unheard else None
        return left <= 0


class Outage:
    """Tells a leader that the registry does not answer whether the registry is away or only this instance is cut off.

    The other instances say for how long they consider the registry reachable. Silent ones are not asked: they may be
    dead. If they are not, two leaders hand out work for a while, which costs work that is done twice and nothing else.
    """

    __slots__ = ("adrift", "_since", "_until", "_overslept", "_followed")

    def __init__(self) -> None:
        self.adrift = False
        """The registry does not answer this instance."""
        self._since = self._until = 0
        self._overslept = (0, 0)
        """The term in which the leader may lead again, and when it stopped; 0 where there is none."""
        self._followed = False
        """Another instance still works for that term."""

    def heard(self, term: int, in_touch: int, now: int) -> None:
        """Another instance works for that term, and considers the registry reachable for at most `in_touch` (ns)."""
        if in_touch <= 0:
            self._followed |= term == self._overslept[0]
        else:
            if now >= self._until:
                self._since = now
            self._until = max(self._until, now + in_touch)

    def holds(self, now: int) -> bool:
        """Whether no instance that is heard reaches the registry, or only since a moment ago."""
        return self.adrift and (now >= self._until or now < self._since + STEP_DOWN_DELAY_NS)

    def retire(self, term: int, now: int) -> None:
        """This instance stops leading. `term`: it may lead again in this term, because it slept when its time was over;
        0: it may not."""
        self._overslept, self._followed = (term, now), False

    def returns(self, now: int, *, alone: bool) -> int:
        """The term in which this instance leads again; 0 where it does not. It must have heard what came during its
        sleep: nothing of a registry, and, unless it is `alone`, an instance that still works for its term. Silence is
        not enough, as the others may have elected another leader while this one is cut off."""
        term, since = self._overslept
        if not self.adrift or now < since + WAKE_UP_GRACE_NS or not (alone or self._followed):
            return 0
        self._overslept = (0, 0)
        return term if self.holds(now) else 0
