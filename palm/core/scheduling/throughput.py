"""Predicts how long queued messages will take to finish, so that a call that cannot meet its deadline can be rejected
at once.

Rejecting a call that could have met its deadline is worse than rejecting a hopeless call late. For that reason, no
prediction is made until the queue's throughput has been measured for some time. The throughput estimate is the median
of several recent measuring periods, so a single slow message does not change it.
"""

from __future__ import annotations

from collections import deque
from operator import truediv
from statistics import median_high
from typing import Mapping

from palm.core.message import Peer
from palm.core.scheduling.send_window import TARGET_NS

PERIODS = 9
MIN_PERIODS = 2

MIN_MEASURED_FRACTION = 0.1
"""A call may be rejected for overload only after the queue's throughput has been measured for at least this fraction of
the call's time limit.
"""

HEADROOM = 0.8
"""The maximum ratio of a call's predicted duration to the call's time limit. An overloaded instance that has started to
reject calls accepts a new call only if the call stays within this ratio.
"""


def calls_ahead(by_client: Mapping[Peer, int], total: int, client: Peer) -> int:
    """Estimate how many calls will run before a new call from `client`, including calls that have yet to arrive.

    `total` is the number of queued calls, and `by_client` is the number of queued calls from each client. Clients are
    served round-robin, so a client with few calls does not wait for all the calls of another client. If `client`
    already has a call queued, its new call waits for one additional round-robin cycle.
    """
    own, clients = by_client.get(client, 0), len(by_client)
    return min((own + 1) * clients - bool(own), total + (clients - 1 if own else 0))


class Throughput:
    """Measures the rate at which an instance finishes messages while other messages are waiting in its queue.

    With `is_optimistic`, the overall rate of the recent periods is used if it is above their median. Instances that
    finish slow messages almost together make every other period look slow, so this rejects fewer calls of a burst. It
    also admits more calls that then miss their deadlines.
    """

    __slots__ = ("_is_optimistic", "_periods", "_period_at", "_count", "_measured_ns", "_rejected_at")

    def __init__(self, now: int, *, is_optimistic: bool = False) -> None:
        self._is_optimistic = is_optimistic
        self._periods: deque[tuple[int, int]] = deque(maxlen=PERIODS)
        """The number of messages that finished in each recent period, and its length (ns)."""
        self._period_at = now
        self._count = 0
        self._measured_ns = 0
        self._rejected_at: int | None = None

    def record(self, finished: int, now: int) -> None:
        self._count += finished
        elapsed = now - self._period_at
        if finished and elapsed >= TARGET_NS:
            self._periods.append((self._count, elapsed))
            self._measured_ns += elapsed
            self._period_at, self._count = now, 0

    def excessive_wait(self, messages: int, remaining: int, now: int, *, is_new: bool) -> int | None:
        """Return the predicted time (ns) to process `messages` queued messages, if that time is too long for a call
        whose deadline is `remaining` ns away. Return None if the call is likely to meet its deadline or there are too
        few measurements.
        """
        if len(self._periods) < MIN_PERIODS or self._measured_ns < MIN_MEASURED_FRACTION * remaining:
            return None
        counts, lengths = zip(*self._periods, strict=True)
        overall = sum(counts) / sum(lengths) if self._is_optimistic else 0
        rate = max(median_high(map(truediv, counts, lengths)), overall)
        latest = max(truediv(*self._periods[-1]), self._count / max(TARGET_NS, now - self._period_at))
        # Use the latest rate if throughput has risen sharply, for example because new instances have started.
        wait = round(messages / (latest if latest > 1.5 * rate else rate))
        is_rejecting = is_new and self._rejected_at is not None and now - self._rejected_at < remaining
        if wait <= (HEADROOM * remaining if is_rejecting else remaining):
            return None
        self._rejected_at = now
        return wait
