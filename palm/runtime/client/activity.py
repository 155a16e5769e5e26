"""Rates of functions, in messages and errors per second, and their times, from one survey of the cluster to the
next."""

from __future__ import annotations

from collections import deque
from typing import Iterable, NamedTuple

from palm.core.message import FunctionCounts, Peer
from palm.runtime.client.survey import InstanceStatus

Function = tuple[str, str]
"""Server and function. The function is "" for an instance of release 0.1.0, which counts all of them together."""

PACE_S = 10.0
"""The time over which a rate is taken, as the rate between two surveys varies too much."""


class FunctionRate(NamedTuple):
    """The rates of one function over the last seconds. None: unknown yet, or nothing has ended."""

    server: str
    function: str
    in_flight: int
    rate: float | None
    errors: float | None
    """Per second."""
    queue_ms: float | None
    """How long messages waited for the function, on average."""
    p50_ms: float | None
    p99_ms: float | None


class LastError(NamedTuple):
    server: str
    function: str
    ago_s: float
    text: str


def last_errors(standings: Iterable[InstanceStatus]) -> list[LastError]:
    """The last error of each function, on whatever instance it was, the latest first."""
    latest: dict[Function, LastError] = {}
    for standing in standings:
        server = standing.instance.server
        for one in standing.functions or ():
            error = LastError(server, one.name, one.error_ago_us / 1e6, one.error)
            before = latest.get((server, one.name))
            if one.error and (before is None or error.ago_s < before.ago_s):
                latest[server, one.name] = error
    return sorted(latest.values(), key=lambda error: error.ago_s)


class Activity:
    def __init__(self) -> None:
        self.totals = ActivityTotals()
        self._seen: deque[tuple[float, dict[Function, FunctionCounts]]] = deque()
        """The surveys of the last `PACE_S` seconds, and one before them."""

    def record(self, standings: Iterable[InstanceStatus], now_s: float) -> None:
        self.totals.record(standings)
        self._seen.append((now_s, dict(self.totals.of)))
        while len(self._seen) > 1 and now_s - self._seen[1][0] > PACE_S:
            self._seen.popleft()

    def paces(self) -> list[FunctionRate]:
        """The rates of all functions, over some seconds before the last survey."""
        (begin_s, before), (end_s, now) = self._seen[0], self._seen[-1]
        return [
            _pace(server, counts, before.get((server, name), FunctionCounts(name)), end_s - begin_s)
            for (server, name), counts in sorted(now.items())
        ]


class ActivityTotals:
    """What functions have done since the first survey, over all instances. Never falls. The counts that an instance had
    at its first survey are included only if it started after the first one: otherwise a new gateway would show the work
    of weeks as that of a moment."""

    def __init__(self) -> None:
        self.of: dict[Function, FunctionCounts] = {}
        self._last: dict[Peer, dict[str, FunctionCounts]] = {}
        """By instance: its counts at the last survey."""
        self._has_begun = False
        """There was a survey."""

    def record(self, standings: Iterable[InstanceStatus]) -> None:
        in_flight: dict[Function, int] = dict.fromkeys(self.of, 0)
        last, self._last = self._last, {}
        for standing in standings:
            instance, now = standing.instance, _counts(standing)
            before = last.get(instance.peer)
            # One that says nothing just now has not begun anew.
            self._last[instance.peer] = now or before or {}
            for name, counts in now.items():
                key = instance.server, name
                in_flight[key] = in_flight.get(key, 0) + counts.in_flight
                is_new = before is None and self._has_begun
                since = FunctionCounts(name) if is_new else (before or {}).get(name, counts)
                self.of[key] = _added(self.of.get(key, FunctionCounts(name)), counts, since)
        self._has_begun = True
        for key, count in in_flight.items():
            self.of[key] = self.of[key]._replace(in_flight=count)


def _counts(standing: InstanceStatus) -> dict[str, FunctionCounts]:
    functions, pong = standing.functions, standing.pong
    if functions is None or pong is None:
        return {}
    return {one.name: one for one in functions or (FunctionCounts("", pong.handled, pong.failed, pong.in_flight),)}


def _added(total: FunctionCounts, now: FunctionCounts, since: FunctionCounts) -> FunctionCounts:
    longest = max(len(total.by_length), len(now.by_length))
    columns = ([*one.by_length, *[0] * (longest - len(one.by_length))] for one in (total, now, since))
    return FunctionCounts(
        total.name,
        total.ended + now.ended - since.ended,
        total.failed + now.failed - since.failed,
        0,
        total.took_us + now.took_us - since.took_us,
        total.ran_us + now.ran_us - since.ran_us,
        tuple(one + new - old for one, new, old in zip(*columns, strict=False)),
    )


def _pace(server: str, now: FunctionCounts, before: FunctionCounts, elapsed_s: float) -> FunctionRate:
    if not elapsed_s:
        return FunctionRate(server, now.name, now.in_flight, None, None, None, None, None)
    earlier = [*before.by_length, *[0] * len(now.by_length)]
    lengths = [count - past for count, past in zip(now.by_length, earlier, strict=False)]
    timed = sum(lengths)
    waited_us = (now.took_us - now.ran_us) - (before.took_us - before.ran_us)
    return FunctionRate(
        server,
        now.name,
        now.in_flight,
        (now.ended - before.ended) / elapsed_s,
        (now.failed - before.failed) / elapsed_s,
        max(0, waited_us) / timed / 1e3 if timed else None,
        quantile_ms(lengths, 0.5),
        quantile_ms(lengths, 0.99),
    )


def quantile_ms(by_length: list[int], share: float) -> float | None:
    """Interpolated between the bounds of its bucket, as Prometheus does. None if nothing has ended."""
    rank = share * sum(by_length)
    for length, count in enumerate(by_length):
        if count and rank <= count:
            least = 1 << length >> 1
            return (least + ((1 << length) - least) * rank / count) / 1e6
        rank -= count
    return None
