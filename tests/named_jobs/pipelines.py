"""Generates named jobs for `test_model.py`, and computes what they must write with a plain loop.

The source has orders, and each order has one or more items. An item says how long each function takes for it, and
which function or sink fails for it until the operator repairs that.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from palm import KeyedServer, Record, RecordBatch, RegisteredServer, Window, WindowedServer

ROUTES = {
    "plain": ["orders.first"],
    "splitting": ["orders.split"],
    "keyed": ["totals.add"],
    "split, keyed": ["orders.split", "totals.add"],
    "keyed, plain": ["orders.split", "totals.add", "orders.format"],
    "keyed twice": ["orders.split", "visits.count", "totals.add"],
    "windowed": ["windows.add"],
    "split, windowed, plain": ["orders.split", "windows.add", "orders.report"],
}
NAMES = ["tea", "Tea", "TEA", "jam", "Jam", "oil", "rye", "fig"]
"""The tables ignore the case of their key, so these are five keys."""
SINKS = ["journal table", "other table", "journal log", "other log", "file", "folder"]
WINDOW_S, IDLE_S, SLOW_S, PARTITIONS = 10, 3, 0.25, 3


@dataclass
class Pipeline:
    """One generated job. `due_s` has the time at which the source produces each order."""

    route: list[str]
    source: str
    sinks: list[str]
    orders: list[dict] = field(default_factory=list)
    due_s: list[float] = field(default_factory=list)
    faults: list[tuple[float, str]] = field(default_factory=list)

    @property
    def is_windowed(self) -> bool:
        return "windows.add" in self.route

    @property
    def is_stream(self) -> bool:
        return self.is_windowed or "totals.add" in self.route

    def items_of(self, order: dict) -> list[dict]:
        return order["items"] if "orders.split" in self.route else [order]


def generate(seed: int, routes: dict[str, list[str]] = ROUTES) -> Pipeline:
    """Each route comes in turn. Every other feature is on in only some jobs, so that none hides another."""
    rng, route = random.Random(seed), list(routes.values())[seed % len(routes)]
    sources = ["topic"] * 3 + ["generator"] if "windows.add" in route else ["list", "file", "generator", "topic"]
    job = Pipeline(route, rng.choice(sources), rng.sample(SINKS, rng.randint(1, 4)))
    if route[-1] == "windows.add":  # its results are not rows
        job.sinks = [sink for sink in job.sinks if sink in ("file", "folder")] or ["file"]
    failing = [None] * 12 + rng.sample([*route, "sink"], rng.randint(0, len(route) + 1))
    start_s = 0.0
    for burst in range(rng.randint(1, 3)):
        _add_burst(job, rng, burst, start_s, failing)
        start_s += rng.choice([0.5, 8, 40]) * (job.source in ("generator", "topic"))
    kinds = rng.sample(["kill client", "kill server", "second client", "journal down", "lock"], rng.randint(0, 2))
    job.faults = sorted((rng.uniform(0, rng.choice([0.3, 6, start_s + 20])), kind) for kind in kinds)
    return job


def _add_burst(job: Pipeline, rng: random.Random, burst: int, start_s: float, failing: list[str | None]) -> None:
    """Add orders that arrive together. In a long burst, one function turns slow once the batches have grown."""
    is_long = rng.random() < 0.5
    count, slow_stage = 150 if is_long else rng.randint(1, 30), rng.choice(job.route)
    slow_names = rng.choice([NAMES, NAMES[:3]])
    # One partition after another, as from a broker that has much to deliver. Each covers the same time.
    partitions = sorted(rng.randrange(PARTITIONS) if job.source == "topic" else 0 for _ in range(count))
    for index, partition in enumerate(partitions):
        share = (index - partitions.index(partition)) / partitions.count(partition)
        items = []
        for part in range(rng.choice([1, 1, 2, 3])):
            name = rng.choice(NAMES)
            is_slow = index >= 30 and name in slow_names if is_long else rng.random() < 0.2
            items.append(
                {
                    "part": f"{len(job.orders)}.{part}",
                    "name": name,
                    "value": rng.randint(1, 999),
                    "at": 1000 * burst + int(100 * share),
                    "slow": slow_stage if is_slow else None,
                    "fails": rng.choice(failing) if not is_long or index % 10 == 0 else None,
                }
            )
        job.orders.append(items[0] | {"items": items, "partition": partition})
        job.due_s.append(start_s)


# -- the servers ------------------------------------------------------------------------------------------------------


class Observed:
    """The record of the functions and the generator of the running example."""

    def __init__(self) -> None:
        self.is_repaired = False
        self.calls = Counter[tuple[str, str]]()
        self.generator_threads: list[set[int]] = []


SEEN = [Observed()]


def _work(stage: str, item: dict, *, can_fail: bool = True) -> None:
    SEEN[0].calls[stage, item["part"]] += 1
    if item["slow"] == stage:
        time.sleep(SLOW_S)
    if can_fail and item["fails"] == stage and not SEEN[0].is_repaired:
        raise ValueError(item["part"])


def row_of(item: dict) -> dict:
    return {"name": item["name"], "value": item["value"], "part": item["part"]}


def window_row(key: str, start: float, value: int) -> dict:
    return {"name": key, "value": value, "part": f"{key}@{start:.0f}"}


def as_row(result: dict) -> dict:
    """Return the fields by which results are compared, whichever stage was the last."""
    if "start" in result:
        return window_row(result["key"], result["start"], result["value"]["value"])
    return row_of(result)


class Orders(RegisteredServer):
    def first(self, order: dict) -> dict:
        _work("orders.first", order)
        return row_of(order)

    def split(self, order: dict) -> Iterator[dict]:
        _work("orders.split", order)
        yield from order["items"]

    def format(self, item: dict) -> dict:
        _work("orders.format", item)
        return row_of(item)

    def report(self, window: dict) -> dict:
        _work("orders.report", window["value"], can_fail=False)
        return as_row(window)


class Visits(KeyedServer):
    """Has other keys than `Totals`, so that it could change the order of that server's events."""

    def key(self, item: dict) -> int:
        return item["value"] % 7

    def count(self, visits: int | None, item: dict) -> tuple[int, dict]:
        _work("visits.count", item)
        return (visits or 0) + 1, item


class Totals(KeyedServer):
    def key(self, item: dict) -> str:
        return item["name"].lower()

    def add(self, total: int | None, item: dict) -> tuple[int, dict]:
        _work("totals.add", item)
        total = (total or 0) + item["value"]
        return total, {name: item[name] for name in ("name", "part", "slow", "fails")} | {"value": total}


class Windows(WindowedServer):
    window = Window(WINDOW_S, idle=IDLE_S)

    def key(self, item: dict) -> str:
        return item["name"].lower()

    def time(self, item: dict) -> int:
        if item["fails"] == "windows.add":
            raise ValueError(item["part"])
        return item["at"]

    def add(self, one: dict, other: dict) -> dict:
        _work("windows.add", other)
        return other | {"value": one["value"] + other["value"]}


SERVERS = {"orders": Orders, "visits": Visits, "totals": Totals, "windows": Windows}


# -- the sources ------------------------------------------------------------------------------------------------------


class Generated:
    """An iterable whose generator waits for each order, and records the threads on which it runs."""

    def __init__(self, job: Pipeline, clock) -> None:
        self._job, self._clock = job, clock

    def __iter__(self) -> Iterator[dict]:
        SEEN[0].generator_threads.append(threads := set())
        for order, due_s in zip(self._job.orders, self._job.due_s, strict=True):
            threads.add(threading.get_ident())
            if (wait_s := due_s - self._clock()) > 0:
                time.sleep(wait_s)
            yield order


class Topic:
    """A source with partitions."""

    def __init__(self, job: Pipeline, clock) -> None:
        self._job, self._clock = job, clock

    def read(self, position: int | None) -> RecordBatch | None:
        job, start = self._job, position or 0
        if start == len(job.orders) and self._clock() > job.due_s[-1] + 1:
            return None
        if start == len(job.orders) or job.due_s[start] > self._clock():
            time.sleep(0.5)
        due = job.orders[start : sum(due_s <= self._clock() for due_s in job.due_s)]
        read, unread = due[:100], {order["partition"] for order in due[100:]}
        records = {index: Record(partition=order["partition"]) for index, order in enumerate(read)}
        at_end = {partition: partition not in unread for partition in range(PARTITIONS)}
        return RecordBatch(read, start + len(read), records=records, partitions=at_end)

    def ack(self, position: int) -> None:
        pass


# -- the judge --------------------------------------------------------------------------------------------------------


def expected_rows(job: Pipeline, *, is_repaired: bool) -> list[dict]:
    """Return the job's results, in the order in which a table must apply them.

    That is the order of the source, with one exception. An item that has failed before it changed its total does so
    when it is retried, and its result then has the newest total.
    """
    if job.is_windowed:
        return _window_rows(job)
    before_total = job.route[: job.route.index("totals.add") + 1] if job.is_stream else []
    first, retried = [], []
    for order in job.orders:
        for item in job.items_of(order):
            # `split` sees only the order, which has the fields of its first item.
            fails = order["fails"] if order["fails"] == job.route[0] else item["fails"]
            fails = None if fails == "orders.split" and order["fails"] != fails else fails
            (retried if fails in before_total else first).append((item, fails))
    rows, totals = [], Counter[str]()
    for item, fails in first + retried * is_repaired:
        totals[item["name"].lower()] += item["value"]
        if is_repaired or fails not in job.route:
            rows.append(row_of(item) | ({"value": totals[item["name"].lower()]} if job.is_stream else {}))
    return rows


def _window_rows(job: Pipeline) -> list[dict]:
    sums = Counter[tuple[int, str]]()
    for order in job.orders:
        for item in job.items_of(order) if order["fails"] != "orders.split" else ():
            if item["fails"] != "windows.add":
                sums[item["at"] // WINDOW_S * WINDOW_S, item["name"].lower()] += item["value"]
    return [window_row(key, start, value) for (start, key), value in sorted(sums.items())]
