"""How many messages a client may have at one instance at one time, counted over all its jobs along one route.

The allowance begins with what an instance takes by default. When the instance answers BUSY, the allowance falls to half
of what the instance had. It grows again by a sixteenth for each full allowance of answers, and twice a second where
answers take longer (additive increase, multiplicative decrease: Jacobson 1988).
"""

from __future__ import annotations

from palm.core.limits import MAX_IN_FLIGHT

STEP = 16
GROWTH_INTERVAL_NS = 500_000_000
"""The allowance grows by `STEP` at least once in this time (ns), so a client that comes late to a full instance soon
gets its share."""


class CongestionWindow:
    __slots__ = ("most", "out", "_answered", "_changed_at", "_refused_at")

    def __init__(self) -> None:
        self.most = MAX_IN_FLIGHT
        """1 <= most <= MAX_IN_FLIGHT"""
        self.out = 0
        """Messages at the instance. May exceed `most` after that fell, and by messages that were sent twice."""
        self._answered = 0
        """Answers since `most` last grew: 0 <= _answered."""
        self._changed_at = 0
        self._refused_at = -1

    def room(self, now: int) -> int:
        """How many more messages may be sent to the instance."""
        is_late = now >= self._changed_at + GROWTH_INTERVAL_NS
        if self.most < MAX_IN_FLIGHT and (is_late or self._answered >= self.most):
            self.most = min(MAX_IN_FLIGHT, self.most + max(STEP if is_late else 1, self.most // 16))
            self._answered, self._changed_at = 0, now
        return max(0, self.most - self.out)

    def has_turn(self, now: int) -> bool:
        """Whether the next waiting job may send. It needs a sixteenth of the allowance, so that jobs do not go on in
        crumbs."""
        return self.room(now) >= max(1, self.most // 16)

    def answered(self, count: int) -> None:
        self._answered += count

    def refused(self, sent_at: int, now: int, *, later: bool) -> None:
        """Messages that were sent at `sent_at` came back as BUSY: from the instance, or with `later` from a later
        stage. `out` no longer counts them. One overload causes many such answers and only one reduction: answers to
        messages sent before the last reduction only say how many messages were taken."""
        taken = self.out
        if sent_at > self._refused_at:
            self._refused_at = now
            taken //= 2
        self.most = min(self.most, max(STEP if later else 1, taken))
        self._answered, self._changed_at = 0, now
