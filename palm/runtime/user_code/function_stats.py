"""Counts what each function of an instance has done, for `_stats`. Counts once for many messages, to cost little."""

from __future__ import annotations

from palm.core.message import Failure, FunctionCounts, Payload
from palm.core.text.printable import one_line
from palm.errors import place_in, raised
from palm.observe.quantiles import Quantiles

MS = 1_000_000


class FunctionStats:
    """The counts of one function. The latency of a message goes from its arrival at the function to its end, with
    waiting."""

    __slots__ = ("count", "failed", "in_flight", "latency", "longest", "took", "ran", "_error")

    def __init__(self) -> None:
        self.count = 0
        """Messages that have ended. `failed` of them failed: 0 <= failed <= count."""
        self.failed = 0
        self.in_flight = 0
        """Messages that run or wait for the function."""
        self.latency = Quantiles()
        self.longest = 0
        """The longest latency (ns)."""
        self.took = 0
        """The sum of all latencies (ns)."""
        self.ran = 0
        """The part of `took` in the function itself. Each message of a batch counts the time of the whole batch."""
        self._error: tuple[Failure, int] | None = None
        """The last one, and when it was."""

    def ended(self, count: int, failed: int, took: int) -> None:
        self.count += count
        self.failed += failed
        self.in_flight -= count
        self.longest = max(self.longest, took)
        self.latency.add(took, count)
        self.took += took * count

    def raised(self, payload: Payload, now: int) -> None:
        """What one of the failed messages ended with."""
        if isinstance(payload, Failure):
            self._error = payload, now

    def counts(self, name: str, now: int) -> FunctionCounts:
        took_us, ran_us = self.took // 1_000, min(self.ran, self.took) // 1_000
        counts = FunctionCounts(
            name, self.count, self.failed, self.in_flight, took_us, ran_us, self.latency.by_length()
        )
        if self._error is None:
            return counts
        failure, at = self._error
        return counts._replace(error=_in_words(failure), error_ago_us=(now - at) // 1_000)

    def as_dict(self) -> dict[str, object]:
        latency = {f"p{round(share * 100)}": self.latency.at(share) / MS for share in (0.5, 0.9, 0.99)}
        return {
            "count": self.count,
            "failed": self.failed,
            "in_flight": self.in_flight,
            "latency_ms": {**latency, "max": self.longest / MS},
        }


def _in_words(failure: Failure) -> str:
    """The place first, as the text may be long."""
    place, what = place_in(failure.remote_traceback), raised(failure.kind, failure.text)
    return one_line(f"{place}: {what}" if place else what)
