"""Flow control: limits how many unfinished messages a sender may have at one instance.

Each flow (a combination of route, stage and priority) has its own limit, called its send window. The limit is the
number of messages that the instance needs to stay busy, plus the number that it can finish in `TARGET_NS` and one round
trip. As in BBR (Cardwell et al., 2016), the limit follows from the measured delivery rate. Senders that share an
instance each measure their own share of its rate, so their windows add up to about `TARGET_NS` of work without any
coordination.
"""

from __future__ import annotations

from palm.core.backoff import Backoff
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Peer
from palm.core.scheduling.outliers import Health

TARGET_NS = 100_000_000
"""How much work may be queued at an instance, measured as the time needed to finish it."""

REFUSAL_PAUSE = Backoff(first_ns=50_000_000, max_ns=3_200_000_000)
"""How long to stop sending to an instance that has rejected messages. The pause ends early if it finishes a message."""

GROWTH_INTERVAL_NS = 500_000_000
GROWTH_STEP = 16
"""After a rejection, the send window for a function with unlimited concurrency grows by at least this many messages in
each `GROWTH_INTERVAL_NS`.
"""
CALM_NS = 3_000_000_000
"""After this long without a rejection, the send window for a function with unlimited concurrency doubles in each
`GROWTH_INTERVAL_NS`.
"""

FIRST_FLIGHT = 32
"""The maximum number of messages that an instance gets until it returns its first result or `TARGET_NS` has passed.
This limits the damage if the instance fails every message.
"""


class Destination:
    """A sender's state for one instance, including all of its send windows."""

    __slots__ = (
        "peer",
        "windows",
        "out",
        "last_turn",
        "trip",
        "others",
        "busy_ns",
        "unconfirmed_since",
        "is_slow",
        "_health",
    )

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.windows: dict[int, SendWindow] = {}
        """The send windows, by `Header.flow`."""
        self.out = 0
        """The number of this sender's messages at the instance, over all send windows."""
        self.last_turn = 0
        """A counter value that records when this instance was last chosen. A higher value means more recently."""
        self.trip = 0
        """The round-trip time (ns); 0 if it is unknown."""
        self.others = 0
        """The number of other senders' messages that the instance reported in its last heartbeat."""
        self.busy_ns = 0
        """How long the instance had been busy without finishing a message, as of its last heartbeat. Reset to 0 when it
        finishes one.
        """
        self.unconfirmed_since: int | None = None
        """The time since which large payloads have been in transit to the instance unacknowledged, or None."""
        self.is_slow = False
        """True if large payloads have taken seconds to arrive, and no ping has been answered promptly since."""
        self._health: dict[str, Health] = {}

    def is_congested(self, now: int) -> bool:
        """Whether large payloads are congesting the connection, so that a full send window does not imply a busy
        instance.
        """
        return self.is_slow or (self.unconfirmed_since is not None and now - self.unconfirmed_since >= TARGET_NS)

    def health_of(self, function: str) -> Health:
        return self._health.get(function) or self._health.setdefault(function, Health())

    def open(self, flow: int, function: str, slots: int, *, is_paced: bool) -> SendWindow:
        """Create the send window for messages whose `Header.flow` is `flow`. See `SendWindow` for the other
        arguments.
        """
        window = self.windows[flow] = SendWindow(self, self.health_of(function), slots, is_paced=is_paced)
        return window


class SendWindow:
    """Limits a sender's unfinished messages at one instance, for one route, stage and priority.

    `slots` is how many messages the instance needs to stay busy. It is 0 if concurrency is unlimited, as for
    coroutines, and the window is then limited only by the instance's rejections. `is_paced` is false for an instance of
    release 0.2.0 or earlier.
    """

    __slots__ = (
        "destination",
        "health",
        "slots",
        "is_paced",
        "is_reported",
        "out",
        "limit",
        "ceiling",
        "sent_total",
        "finished_total",
        "progress_at",
        "paused_until",
        "_refusals",
        "_refused_at",
        "_first_sent_at",
        "_period_at",
        "_period_count",
        "_burst_at",
        "_burst_count",
    )

    def __init__(self, destination: Destination, health: Health, slots: int, *, is_paced: bool) -> None:
        self.destination = destination
        self.health = health
        self.slots = slots
        self.is_paced = is_paced
        self.is_reported = False
        """True if the sender does not see the results, and so counts finished messages from the instance's `Done`
        reports and heartbeats.
        """
        self.out = 0
        """The number of messages that were sent and have not left the instance. Resends may take it above `limit`."""
        self.limit = slots + 1 if slots else MAX_IN_FLIGHT
        self.ceiling = MAX_IN_FLIGHT
        """An additional upper bound on the window's size, which the owner may set."""
        self.sent_total = 0
        self.finished_total = 0
        self.progress_at = 0
        """When a message last finished, or the window last stopped being empty."""
        self.paused_until = 0
        self._refusals = 0
        self._refused_at = 0
        self._first_sent_at: int | None = None
        self._period_at = 0
        """The start of the current measuring period. It moves forward by the time that the window is empty."""
        self._period_count = 0
        self._burst_at = 0
        """When the window last stopped being empty."""
        self._burst_count = 0

    def room(self, now: int) -> int:
        """Return how many more messages may be sent. Returns 0 while only a small part of the window is free, so that
        messages are sent in large batches.
        """
        if now < self.paused_until:
            return 0
        limit = self.limit
        if not self.slots and limit < MAX_IN_FLIGHT:
            limit = self._recover(now)
        limit = min(limit, self.ceiling)
        if limit > FIRST_FLIGHT and self._is_untried(now):
            limit = FIRST_FLIGHT
        free = limit - self.out
        return max(0, free) if free >= ((limit - self.slots) // 4 if self.slots else limit // 16) else 0

    def _is_untried(self, now: int) -> bool:
        if self.health.has_succeeded or not self.is_paced:
            return False
        return self._first_sent_at is None or now < self._first_sent_at + TARGET_NS

    def sent(self, count: int, now: int) -> None:
        if not self.out:
            self._period_at += now - self.progress_at
            self.progress_at = self._burst_at = now
            self._burst_count = 0
            if self._first_sent_at is None:
                self._first_sent_at = now
        self.sent_total += count
        self.add(count)

    def add(self, count: int) -> None:
        """Add `count` to the number of messages at the instance. Pass a negative number for messages that have left
        it.
        """
        count = max(count, -self.out)
        self.out += count
        self.destination.out += count

    def finished(self, succeeded: int, failed: int, now: int) -> None:
        """Record that the function has run for some messages, after `add` has removed them.

        Failures do not enlarge the window: an instance that fails at once must not be sent more work.
        """
        self.health.record(succeeded, failed)
        self.finished_total += succeeded + failed
        self.progress_at = now
        self.paused_until = self._refusals = self.destination.busy_ns = 0
        count = succeeded if failed and self.health.is_suspect else succeeded + failed
        self._period_count += count
        if not self.slots:
            return
        if now - self._period_at >= TARGET_NS + self.destination.trip:
            self.shrink(now)
            self._period_at, self._period_count = now, 0
        extra = self._period_count
        self._burst_count += count
        if not self.out and now - self._burst_at < self.destination.trip + TARGET_NS // 4:
            extra = max(extra, 4 * self._burst_count)  # the whole burst finished in less than a quarter of TARGET_NS
        if self.slots + extra > self.limit:
            self.limit = min(self.slots + extra, MAX_IN_FLIGHT)

    def shrink(self, now: int) -> None:
        """Recompute the limit from the current measuring period's throughput, if the period has lasted long enough."""
        horizon, elapsed = TARGET_NS + self.destination.trip, now - self._period_at
        if self.slots and elapsed >= horizon:
            self.limit = min(self.slots + max(1, round(self._period_count * horizon / elapsed)), MAX_IN_FLIGHT)

    def refused(self, now: int) -> None:
        """Record that the instance has rejected messages. Call `add` first, to remove them from the window."""
        if now >= self.paused_until:  # one overload causes many refusals
            self._refusals += 1
            self.paused_until = now + REFUSAL_PAUSE.delay_ns(self._refusals)
        self._refused_at = now
        self.limit = self.slots + 1 if self.slots else max(1, min(self.limit, self.out))
        self._period_at, self._period_count = now if self.out else self.progress_at, 0

    def _recover(self, now: int) -> int:
        """Grow the send window of a function with unlimited concurrency, by a sixteenth for each full window of
        results.
        """
        is_due = now >= self._period_at + GROWTH_INTERVAL_NS
        if is_due or self._period_count >= self.limit:
            step = self.limit if is_due and now >= self._refused_at + CALM_NS else self.limit // 16
            self.limit = min(MAX_IN_FLIGHT, self.limit + max(GROWTH_STEP if is_due else 1, step))
            self._period_at, self._period_count = now, 0
        return self.limit
