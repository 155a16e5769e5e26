"""Detects outliers among a server's instances. If messages fail on one instance but succeed on others, the failing
instance is ejected from load balancing and gets only occasional probe messages.

An instance is ejected only if it does worse than another instance. Input that fails on every instance therefore causes
no ejection, and the last remaining instance is never ejected. Each sender decides independently which instances to
eject, based on the results that it receives.

An instance becomes suspect after `MIN_FAILURES` consecutive failures of a function, or after one if it has never
succeeded. A suspect is ejected only if another instance is clearly better: its last message did not fail, and at its
recent failure rate, the chance of as many failures in a row is below `MAX_FALSE_POSITIVE_RATE`. An instance that has
not answered yet counts as healthy, because a success may take longer than a failure.

The ejection lasts only 100 ms, unless the suspect has failed twice while another instance was working. Otherwise the
input may have been bad. An ejection for fewer than `MIN_FAILURES` also ends when the sender has been idle for a second.
The first probe comes after 100 ms, and the interval doubles up to 10 s.
"""

from __future__ import annotations

from typing import Iterable

from palm.core.backoff import Backoff

MIN_FAILURES = 5
"""The number of consecutive failures after which a previously working instance can be ejected from load balancing."""

BAD_INPUT_FAILURES = 32
"""If every instance has this many consecutive failures, none is to blame. Even input of which half is bad practically
never has so many in a row.
"""

MAX_FALSE_POSITIVE_RATE = 1e-4
"""An instance is ejected from load balancing only if its consecutive failures are unlikely to have happened by chance.
The failures count as unlikely if the probability that a healthy instance fails as many times in a row is below this
value.
"""

PROBE_INTERVAL = Backoff(first_ns=100_000_000, max_ns=10_000_000_000)
PROBE_SPACING = 32
"""The maximum spacing between two probe messages to an instance that was ejected from load balancing. The spacing is
the number of messages that the other instances must finish between one probe and the next. The spacing doubles with
each probe, up to this maximum. Spacing out the probes ensures that only a small share of all messages fail on the
ejected instance.
"""

MAX_PROBE_INTERVAL_NS = 60_000_000_000
"""An instance that was ejected from load balancing gets a probe message at least this often, however slow the other
instances are.
"""

FORGET_AFTER_NS = 90_000_000_000
"""An instance's failures are forgotten this long after the latest one. Probes renew them while there is traffic."""

HISTORY = 64
"""The approximate number of recent results from which an instance's failure rate is computed. After this many successes
in a row, the instance's earlier ejections from load balancing are forgotten.
"""


class Health:
    """The recent successes and failures of one function on one server instance."""

    __slots__ = (
        "failures",
        "has_succeeded",
        "is_suspect",
        "first_failed_at",
        "failed_at",
        "is_confirmed",
        "_recent_results",
        "_recent_failures",
        "_successes",
        "_probes",
        "_last_probe",
    )

    def __init__(self) -> None:
        self.failures = 0
        """The number of failures since the last success."""
        self.has_succeeded = False
        self.is_suspect = False
        """Whether the instance has failed often enough to be a candidate for ejection from load balancing. A candidate
        is ejected only if another instance fails less often.
        """
        self.first_failed_at = self.failed_at = 0
        """The times of the first and the latest of the `failures`."""
        self.is_confirmed: bool | None = None
        """Whether another instance was working without failures while this one failed. The balancer decides this after
        each failure, and the value is None until it has.
        """
        self._recent_results = 0.0
        self._recent_failures = 0.0
        self._successes = 0
        """The number of successes since the last failure."""
        self._probes = 0
        self._last_probe: tuple[int, int] | None = None
        """The time of the last probe message, and how many messages other instances had finished by then. Until the
        first probe is sent, the recorded time is the time at which the instance was ejected from load balancing.
        """

    def record(self, succeeded: int, failed: int, now: int = 0) -> None:
        if self.failures:
            self.forget_if_old(now)
        if self._recent_results > HISTORY:
            self._recent_results, self._recent_failures = (
                HISTORY / 2,
                self._recent_failures / self._recent_results * HISTORY / 2,
            )
        self._recent_results += succeeded + failed
        self._recent_failures += failed
        self._successes = 0 if failed else self._successes + succeeded
        if succeeded:
            self.failures, self.has_succeeded, self._last_probe = 0, True, None
            if self._successes >= HISTORY:
                self._probes = 0
        elif failed:
            if not self.failures:
                self.first_failed_at = now
            self.failures += failed
            self.failed_at, self.is_confirmed = now, None
        self.is_suspect = self.failures >= (MIN_FAILURES if self.has_succeeded else 1)

    def forget_if_old(self, now: int) -> None:
        if now - self.failed_at >= FORGET_AFTER_NS:
            self.failures = self._probes = 0
            self.is_suspect = False
            self._recent_failures, self._last_probe = 0.0, None

    def is_outlier(self, others: Iterable[Health]) -> bool:
        """Whether this instance should be ejected from load balancing because it fails much more often than at least
        one of the instances in `others`.

        An instance that has not returned any result yet counts as healthy, because it may only be slow.
        """
        if not self.is_suspect:
            return False
        for other in others:
            failure_rate = other._recent_failures / (other._recent_results or 1)
            if not other.failures and failure_rate**self.failures < MAX_FALSE_POSITIVE_RATE:
                return True
        return False

    def start_probe(self, now: int, finished: int) -> bool:
        """Return whether an instance that was ejected from load balancing may get one probe message now, and if so,
        record the probe. `finished` is the number of messages that the other instances have finished so far.
        """
        probed_at, finished_then = self._last_probe = self._last_probe or (now, finished)
        is_due = now >= probed_at + PROBE_INTERVAL.delay_ns(self._probes + 1)
        is_spaced = abs(finished - finished_then) >= min(PROBE_SPACING, 1 << min(self._probes, 30))
        if not (is_due and is_spaced) and now < probed_at + MAX_PROBE_INTERVAL_NS:
            return False
        self._probes += 1
        self._last_probe = now, finished
        return True
