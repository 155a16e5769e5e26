"""How long a call with an affinity key waits for its instance, if its function has the option `cold_start`.

A call that goes elsewhere blocks another instance and evicts one of its models, so misses cause further misses. A call
therefore queues at its first choice for several times the cost of a miss. Overlapping calls with one key are usual
behind a load, so a key is hot only if it keeps its instance overloaded for longer than a load explains.

Calls queue at their first choice even beyond the send window, because all callers gather behind one load. A call goes
to an idle instance only if its own has finished nothing for twice `cold_start` plus 100 ms, or if calls wait there for
eight times `cold_start`. A key is hot once it has had over 40% of an overloaded instance's calls for twice
`cold_start`. Until then one instance serves it.
"""

from __future__ import annotations

BUSY_FACTOR = 2
"""An instance that finishes nothing for this many times the cost of a miss is doing something other than loading."""

WAIT_FACTOR = 8
"""How many misses a call may wait for in a queue that moves. After a start, every call ahead of it is one."""

GAIN, LOSS = 3, 2
"""A key's score rises for each of its calls that has to queue, and falls for other calls. It grows if the key has over
40% of an instance's calls, so that two hot keys at one instance are noticed too.
"""

HOT_SCORE, MAX_SCORE = 8 * GAIN, 20 * GAIN

MAX_WEIGHT = 4
"""A sender sees only its own keys, so its call also stands for other senders' queued calls, up to this many in all.
It therefore still takes two calls to make a key hot.
"""


class ColdStart:
    """The state of one sender's calls with a key at one instance."""

    def __init__(self, cost_ns: int) -> None:
        self.max_busy_ns = BUSY_FACTOR * cost_ns
        self.max_wait_ns = WAIT_FACTOR * cost_ns
        self.key = b""
        """The key that may be hot, found as in Boyer and Moore's majority vote (1981)."""
        self._score = 0
        self._scored_since = 0
        self._timed_count = 0
        self._timed_at = 0

    def record_call(self, key: bytes, now: int, *, is_overload: bool, weight: int) -> None:
        """Count a call whose first choice is this instance, as if it were `weight` calls."""
        if is_overload and not self._score:
            self.key, self._scored_since = key, now
        change = GAIN if is_overload and key == self.key else -LOSS
        self._score = min(max(0, self._score + change * min(weight, MAX_WEIGHT)), MAX_SCORE)

    def is_hot(self, now: int) -> bool:
        return self._score >= HOT_SCORE and now - self._scored_since >= self.max_busy_ns

    def is_queue_slow(self, sent: int, in_flight: int, now: int) -> bool:
        """Whether calls wait for too long. One call is timed at a time: the latest when the previous one has ended."""
        if sent - in_flight >= self._timed_count:
            self._timed_count, self._timed_at = sent, now
        return now - self._timed_at >= self.max_wait_ns
