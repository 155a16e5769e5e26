"""Exponential backoff: how long to wait before trying something again."""

from __future__ import annotations

from dataclasses import dataclass

_MAX_DOUBLINGS = 63  # enough to reach any maximum from 1 ns; keeps the shift cheap after a million failures


@dataclass(frozen=True, slots=True)
class Backoff:
    """A delay that starts at `first_ns` and doubles after each failure, up to `max_ns`.

    The caller counts the failures and supplies the randomness, so one `Backoff` can be a shared constant and behaves
    the same in the simulator.

    >>> [Backoff(first_ns=100, max_ns=500).delay_ns(failures) for failures in (1, 2, 3, 4)]
    [100, 200, 400, 500]
    """

    first_ns: int
    max_ns: int
    jitter: float = 0.0
    """The largest fraction by which a delay is randomly shortened, so that callers that failed together do not all
    retry at the same time.
    """

    def delay_ns(self, failures: int, sample: float = 1.0) -> int:
        """Return the delay after `failures` consecutive failures. Zero failures count as one.

        `sample` is a uniform random number from 0 to 1 that picks the jitter: 1 gives the full delay.
        """
        delay_ns = min(self.first_ns << min(max(failures - 1, 0), _MAX_DOUBLINGS), self.max_ns)
        return delay_ns - round(delay_ns * self.jitter * (1 - sample))
