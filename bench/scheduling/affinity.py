"""Calls with an affinity key, from two clients to three instances: agreement, cache misses, a hot key and latency.

A cache miss takes 50 ms, or 0.5 s in the figure for `cold_start`. The single calls have another set-up than those of
`unary`, so compare them only with each other.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from statistics import median

from bench.harness.figures import Figure, alternate, compared
from bench.harness.processes import Fleet
from bench.harness.timing import timed_calls
from palm import AsyncClient, Client, RegisteredServer, function
from palm.errors import DeadlineExpired

KEYS = [f"tenant-{number}" for number in range(60)]
INSTANCES = 3
CACHED_KEYS = 25
MISS_S = 0.05
SLOW_MISS_S = 0.5
HOT_CALL_S = 0.02


class Models(RegisteredServer):
    def __init__(self) -> None:
        self._cache: OrderedDict[str, bool] = OrderedDict()

    def who(self, message: bytes) -> bytes:
        return b"%d" % os.getpid()

    def misses(self, key: str) -> bool:
        return self._look_up(key, MISS_S)

    @function(cold_start=SLOW_MISS_S)
    def slow_misses(self, key: str) -> bool:
        return self._look_up(key, SLOW_MISS_S)

    def _look_up(self, key: str, miss_s: float) -> bool:
        is_miss = not self._cache.pop(key, False)
        self._cache[key] = True
        if len(self._cache) > CACHED_KEYS:
            self._cache.popitem(last=False)
        if is_miss:
            time.sleep(miss_s)
        return is_miss

    def work(self, message: bytes) -> bytes:
        time.sleep(HOT_CALL_S)
        return message


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    """Only the latency has several rounds, because the other figures are counts, or are limited by sleeping."""
    scale = 0.05 if smoke else 1.0
    with Fleet() as fleet:
        etcd = fleet.registry()
        for _ in range(INSTANCES):
            fleet.server("models", etcd, "bench.scheduling.affinity:Models")
        with Client(etcd, ready_timeout=120, timeout=120) as client:
            seen: set[bytes] = set()
            for _ in range(1_200):
                seen.add(client.call("models.who", b""))
                if len(seen) == INSTANCES:
                    break
                time.sleep(0.1)
            else:
                raise RuntimeError(f"only {len(seen)} of {INSTANCES} instances have started")
            latency = _latency(client, round(1_000 * scale), rounds)
        yield _agreement(etcd, round(300 * scale))
        yield _misses(etcd, round(300 * scale), "misses", max_ratio=0.2)
        yield _misses(etcd, 1 if smoke else 150, "slow_misses", max_ratio=0.25)
        yield _hot_key(etcd, round(60 * scale))
        yield latency


def _in_two_clients(etcd: str, callers: int, work: Callable[[AsyncClient], Awaitable[None]]) -> float:
    """Run `work` in `callers` tasks of each client, and return the seconds that this took."""

    async def main() -> float:
        async with AsyncClient(etcd) as one, AsyncClient(etcd) as other:
            await asyncio.gather(*(client.call("models.who", b"") for client in (one, other)))
            began = time.perf_counter()
            await asyncio.gather(*(work(client) for client in (one, other) for _ in range(callers)))
            return time.perf_counter() - began

    return asyncio.run(main())


def _agreement(etcd: str, calls: int) -> Figure:
    owners: defaultdict[str, Counter[bytes]] = defaultdict(Counter)
    generator = random.Random(1)

    async def work(client: AsyncClient) -> None:
        for key in generator.choices(KEYS, k=calls):
            owner = await client.call("models.who", b"", affinity=key)
            owners[key][owner] += 1

    _in_two_clients(etcd, 1, work)
    share = 100 * sum(max(counts.values()) for counts in owners.values()) / (2 * calls)
    unit = "% of calls reach their key's instance"
    return Figure(bench="affinity", unit=unit, palm=share, raw=None, ratio=None, target="at least 95", met=share >= 95)


def _misses(etcd: str, calls: int, name: str, *, max_ratio: float) -> Figure:
    def count(has_key: bool) -> float:
        generator, misses = random.Random(1), []

        async def work(client: AsyncClient) -> None:
            for key in generator.choices(KEYS, k=calls):
                # Each side has its own cache entries, so that both start cold.
                entry, affinity = f"{name} {key} {has_key}", key if has_key else None
                misses.append(await client.call(f"models.{name}", entry, returns=bool, affinity=affinity))

        _in_two_clients(etcd, 2, work)
        return sum(misses)

    target = f"at most {max_ratio} of the misses without a key"
    return compared(
        f"affinity_{name}", "misses", [count(True)], [count(False)], target, lambda _, ratio: ratio <= max_ratio
    )


def _hot_key(etcd: str, calls: int) -> Figure:
    callers, shed = 4, Counter[str | None]()

    def rate(key: str | None) -> float:
        async def work(client: AsyncClient) -> None:
            for _ in range(calls):
                try:
                    await client.call("models.work", b"", affinity=key, deadline=1)
                except DeadlineExpired:
                    shed[key] += 1

        seconds = _in_two_clients(etcd, callers, work)
        return (2 * callers * calls - shed[key]) / seconds

    keyed, plain = rate("hot"), rate(None)
    return compared(
        "affinity_hot_key",
        "calls/s",
        [keyed],
        [plain],
        "at least 0.9 of the throughput without a key, and no more shedding",
        lambda _, ratio: ratio >= 0.9 and shed["hot"] <= shed[None],
        shed=shed["hot"],
        shed_without_key=shed[None],
    )


def _latency(client: Client, calls: int, rounds: int) -> Figure:
    def median_us(keys: list[str] | list[None]) -> float:
        upcoming = iter(keys * (2 + calls // len(keys)))
        times = timed_calls(lambda: client.call("models.who", b"", affinity=next(upcoming)), calls, len(keys))
        return median(times) / 1e3

    keyed, plain = alternate(rounds, lambda: median_us(KEYS), lambda: median_us([None] * len(KEYS)))
    target = "at most 1.15 times the latency without a key"
    return compared("affinity_latency", "µs (median)", keyed, plain, target, lambda _, ratio: ratio <= 1.15)
