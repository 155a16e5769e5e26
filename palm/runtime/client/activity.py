"""Computes message totals and rates for each server function by repeatedly polling the cluster's instances."""

from __future__ import annotations

from collections import Counter, deque
from itertools import zip_longest
from typing import Iterable, NamedTuple

from palm.core.message import FunctionCounts
from palm.runtime.client.counter_merger import CounterMerger, Reading
from palm.runtime.client.survey import InstanceStatus

Function = tuple[str, str]
"""A (server name, function name) pair."""

RATE_WINDOW_S = 10.0
"""Rates are averaged over this time, because the rate between two consecutive polls fluctuates too much."""


class FunctionRate(NamedTuple):
    """The rates of one function over the last few seconds. A field is None if it is not known yet, or if no message has
    finished.
    """

    server: str
    function: str
    in_flight: int
    rate: float | None
    errors: float | None
    """The number of errors per second."""
    queue_ms: float | None
    """The average time that messages waited for the function."""
    p50_ms: float | None
    p99_ms: float | None
    run_ms: float | None = None
    """The average time that a message spends running in the function, not counting time in the queue."""
    application_errors: float | None = None
    """The number of application errors per second, which `errors` does not include."""


class LastError(NamedTuple):
    server: str
    function: str
    ago_s: float
    text: str
    traceback: str = ""


def last_errors(statuses: Iterable[InstanceStatus]) -> list[LastError]:
    """Return the last error of each function on any instance, newest first."""
    latest: dict[Function, LastError] = {}
    for status in statuses:
        server = status.instance.server
        for function_counts in status.functions or ():
            previous = latest.get((server, function_counts.name))
            if function_counts.error and (previous is None or function_counts.error_ago_us / 1e6 < previous.ago_s):
                details = None if status.report is None else status.report.functions.get(function_counts.name)
                traceback = "" if details is None else details.traceback
                latest[server, function_counts.name] = LastError(
                    server, function_counts.name, function_counts.error_ago_us / 1e6, function_counts.error, traceback
                )
    return sorted(latest.values(), key=lambda error: error.ago_s)


class Activity:
    """Sums the per-function statistics over all instances since they were first polled, and computes recent rates."""

    def __init__(self) -> None:
        self.by_function: dict[Function, FunctionCounts] = {}
        """The totals. All values are counters that never decrease, except for the number of messages in flight."""
        self.last_failed_s: dict[Function, float] = {}
        """The time of the last poll at which each function had more failed messages than before."""
        self._merger = CounterMerger[Function]()
        self._history: deque[tuple[float, dict[Function, FunctionCounts]]] = deque()
        """Snapshots of the per-function totals. There is one snapshot for each poll in the last `RATE_WINDOW_S`
        seconds, and one for the most recent poll before that period.
        """

    def rates(self) -> list[FunctionRate]:
        """Return the rates of all functions, as of the last poll of the instances."""
        (begin_s, previous), (end_s, current) = self._history[0], self._history[-1]
        return [
            _rate(server, counts, previous.get((server, name), FunctionCounts(name)), end_s - begin_s)
            for (server, name), counts in sorted(current.items())
        ]

    def record(self, statuses: Iterable[InstanceStatus], now_s: float = 0.0) -> None:
        in_flight: Counter[Function] = Counter()
        readings = []
        for status in statuses:
            counts = {
                (status.instance.server, function_counts.name): function_counts
                for function_counts in (status.pong and status.functions) or ()
            }
            in_flight.update({key: function_counts.in_flight for key, function_counts in counts.items()})
            counters = {
                key: (
                    function_counts.ended,
                    function_counts.failed,
                    function_counts.application_errors,
                    max(0, function_counts.took_us - function_counts.ran_us),
                    function_counts.ran_us,
                    *function_counts.by_length,
                )
                for key, function_counts in counts.items()
            }
            readings.append(Reading(status.instance.peer, status.uptime_s, counters or None))
        self._merger.add(readings, now_s)
        failed_before = {key: totals.failed for key, totals in self.by_function.items()}
        self.by_function = {
            key: FunctionCounts(
                key[1],
                ended,
                failed,
                in_flight[key],
                queued_us + ran_us,
                ran_us,
                tuple(by_length),
                application_errors=answers,
            )
            for key, (ended, failed, answers, queued_us, ran_us, *by_length) in self._merger.totals.items()
        }
        for key, totals in self.by_function.items():
            if totals.failed > failed_before.get(key, 0):
                self.last_failed_s[key] = now_s
        self._history.append((now_s, self.by_function))
        while len(self._history) > 1 and now_s - self._history[1][0] > RATE_WINDOW_S:
            self._history.popleft()


def _rate(server: str, current: FunctionCounts, previous: FunctionCounts, elapsed_s: float) -> FunctionRate:
    if not elapsed_s:
        return FunctionRate(server, current.name, current.in_flight, None, None, None, None, None)
    buckets = [count - before for count, before in zip_longest(current.by_length, previous.by_length, fillvalue=0)]
    timed, ran_us = sum(buckets), current.ran_us - previous.ran_us
    return FunctionRate(
        server,
        current.name,
        current.in_flight,
        (current.ended - previous.ended) / elapsed_s,
        (current.failed - previous.failed) / elapsed_s,
        (current.took_us - previous.took_us - ran_us) / timed / 1e3 if timed else None,
        quantile_ms(buckets, 0.5),
        quantile_ms(buckets, 0.99),
        ran_us / timed / 1e3 if timed else None,
        (current.application_errors - previous.application_errors) / elapsed_s,
    )


def quantile_ms(by_length: list[int], share: float) -> float | None:
    """Estimate a latency quantile by interpolating within its bucket, as Prometheus does. Returns None if no message
    has finished.
    """
    rank = share * sum(by_length)
    for length, count in enumerate(by_length):
        if count and rank <= count:
            lower = 1 << length >> 1
            return (lower + ((1 << length) - lower) * rank / count) / 1e6
        rank -= count
    return None
