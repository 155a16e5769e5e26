"""Records the expiries that servers set and reach, so that a machine without a clock can name their durations.

It sees Redis's keys, the store's `ttl` and the delays of tasks. A time that the user's code computes is just data.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Hashable
from math import ceil
from typing import Any, NamedTuple

from palm.core.store_data.expiries import Expiries
from palm.core.store_data.protocol import StoreRequest
from palm.core.store_data.rows import ExpiryRow
from palm.sim.libraries.wrappers import loaded_class
from palm.sim.timeline.model import Timeline
from palm.sim.user_code.patching.patches import Patches
from palm.tasks.requests import EnqueueOptions
from palm.testing.machine.history import describe

MAX_DURATIONS = 5
"""How many durations a message suggests. A server that adds jitter has any number."""


class Expiry(NamedTuple):
    """`event` says what happens, as in "the Redis key 'a' expired". `duration_s` is 0 if `palm_setup` has set it."""

    event: str
    duration_s: float = 0


class ExpiryLog:
    """The expiries of one example, between `start` and `stop`.

    Attributes:
        durations_s: How often an expiry was set with each duration.
    """

    def __init__(self) -> None:
        self.durations_s = Counter[float]()
        self._latest: dict[Hashable, tuple[float, Expiry]] = {}
        """The due time and the description of each key's or task's expiry."""
        self._reached: list[Expiry] = []
        self._patches = Patches()

    def start(self) -> None:
        """Begin to record. Call this after the services have been declared, which imports fakeredis."""
        self._observe(Expiries, "changes", self._on_store_write)
        self._observe(Expiries, "next_expired", self._on_store_expiry)
        self._observe(EnqueueOptions, "statements", self._on_enqueue)
        if database := loaded_class("fakeredis._core._database", "Database"):
            self._observe(database, "schedule_expiry", self._on_redis_write)
            self._observe(database, "_expire", self._on_redis_expiry)

    def stop(self) -> None:
        self._patches.restore()

    def reached(self, timeline: Timeline) -> list[Expiry]:
        """Return the keys that have expired, and the delayed tasks that have run."""
        tasks = (self._latest.get(run.task_id) for run in timeline.executions)
        return [*self._reached, *(expiry for _, expiry in filter(None, tasks))]

    def _observe(self, kind: type, name: str, observer: Callable[..., None]) -> None:
        """Pass each result of a method to the observer, followed by the method's positional arguments."""
        method = getattr(kind, name)

        def observed(*arguments: Any, **keywords: Any) -> Any:
            result = method(*arguments, **keywords)
            observer(result, *arguments)
            return result

        self._patches.set(kind, name, observed)

    def _set(self, key: Hashable, event: str, now_s: float, due_s: float) -> None:
        # Each replica sets it too, and Redis keeps it in an increment.
        if due_s > now_s and due_s != self._latest.get(key, [None])[0]:
            seconds = round(due_s - now_s, 1)
            duration_s = ceil(seconds) if seconds >= 10 else max(seconds, 0.1)  # it may count from `int(time.time())`
            self._latest[key] = due_s, Expiry(event, duration_s)
            self.durations_s[duration_s] += 1

    def _reach(self, key: Hashable, event: str) -> None:
        self._reached.append(self._latest[key][1] if key in self._latest else Expiry(event))

    def _on_store_write(self, rows: list[ExpiryRow], _: Expiries, request: StoreRequest, key: str) -> None:
        for row in rows:
            if request.ttl is not None:
                self._set(row[1:], _store_event(row), request.ttl.start_ms / 1000, row.at_ms / 1000)

    def _on_store_expiry(self, row: ExpiryRow | None, *_: object) -> None:
        if row is not None:
            self._reach(row[1:], _store_event(row))

    def _on_enqueue(self, result: tuple[list[str], object], options: EnqueueOptions, *_: object) -> None:
        now_s = time.time()  # this runs in the simulated process
        for task in result[0]:
            self._set(task, f"the delayed task {options.queue.text} ran", now_s, options.at or now_s + options.delay_s)

    def _on_redis_write(self, _: None, database: Any, key: bytes, due_s: float | None) -> None:
        if due_s is not None:
            self._set((database, key), _redis_event(key), database.time, due_s)

    def _on_redis_expiry(self, _: None, database: Any, key: bytes) -> None:
        self._reach((database, key), _redis_event(key))


def durations_line(durations_s: Counter[float]) -> str:
    """Return the attribute to add to a machine, with the most common durations."""
    common = sorted(seconds for seconds, _ in durations_s.most_common(MAX_DURATIONS))
    return f"palm_durations = [{', '.join(f'{seconds:.10g}' for seconds in common) or '...'}]"


def _store_event(row: ExpiryRow) -> str:
    return f"the store's {'session' if row.is_prefix else 'key'} {describe(row.key)} expired"


def _redis_event(key: bytes) -> str:
    return f"the Redis key {describe(key.decode(errors='replace'))} expired"
