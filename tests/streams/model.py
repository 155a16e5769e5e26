"""The servers, source and serial computation that the tests of streams share."""

from __future__ import annotations

import random
import time
from dataclasses import dataclass
from typing import Any

from palm import KeyedServer, Window, WindowedServer, WindowResult

ROUTE = ["users.update", "minutes.add"]


@dataclass
class Click:
    user: str
    at: float
    number: int


@dataclass
class Hit:
    page: int
    at: float
    trail: list[int]


class Users(KeyedServer):
    """Keeps the numbers of each user's clicks, so a lost, repeated or reordered event changes the state."""

    def key(self, click: Click) -> str:
        return click.user

    def update(self, numbers: list[int] | None, click: Click) -> tuple[list[int], Hit]:
        numbers = [*(numbers or []), click.number]
        return numbers, Hit(len(numbers) % 3, click.at, [click.number])


class Minutes(WindowedServer):
    window = Window(60, step=30, late=10)

    def key(self, hit: Hit) -> int:
        return hit.page

    def time(self, hit: Hit) -> float:
        return hit.at

    def add(self, one: Hit, other: Hit) -> Hit:
        return Hit(one.page, one.at, one.trail + other.trail)


def clicks(count: int, users: int = 7) -> list[Click]:
    """Return about one click per second. They are a little out of order, and every 50th is 100 s behind."""
    rng = random.Random(count)
    return [
        Click(f"user-{rng.randrange(users)}", n - (100 if n % 50 == 49 else rng.randrange(10)), n) for n in range(count)
    ]


def serial(events: list[Click]) -> dict[str, Any]:
    states: dict[str, list[int]] = {}
    windows: dict[tuple[float, int], list[int]] = {}
    late, newest = [], float("-inf")
    for click in events:
        states.setdefault(click.user, []).append(click.number)
        starts = [click.at // 30 * 30 - 30, click.at // 30 * 30]
        for start in starts:
            if start + 60 > newest - 10:
                windows.setdefault((start, len(states[click.user]) % 3), []).append(click.number)
        if starts[0] + 60 <= newest - 10:
            late.append(click.number)
        newest = max(newest, click.at)
    return {"states": states, "windows": sorted(windows.items()), "late": late}


def observed(client: Any, name: str) -> dict[str, Any]:
    """Return the contents of the journal in the form of `serial`."""
    jobs = client.named_jobs
    outcomes = jobs.outcomes(name, returns=WindowResult[int, Hit])
    results = [result for outcome in outcomes for result in outcome.results]
    return {
        "states": dict(jobs.stream(name).states(returns=list[int])),
        "windows": [((result.start, result.key), result.value.trail) for result in results],
        "late": [event.sequence for event in jobs.stream(name).failed_events()],
    }


class Timed:
    """A source that offers each `(seconds, payload)` once that much time has passed, and is finished at `end_s`."""

    def __init__(self, schedule: list[tuple[float, Any]], end_s: float = 0) -> None:
        self._schedule = schedule
        self._end_s = end_s
        self._began: float | None = None

    def elapsed_s(self) -> float:
        self._began = time.monotonic() if self._began is None else self._began
        return time.monotonic() - self._began

    def read(self, position: int | None) -> list[tuple[int, Any]] | None:
        start, now = 0 if position is None else position + 1, self.elapsed_s()
        if start == len(self._schedule) and now >= self._end_s:
            return None
        due = [(n, payload) for n, (at, payload) in enumerate(self._schedule[start:], start) if at <= now]
        if not due:
            time.sleep(min(0.5, self._schedule[start][0] - now) if start < len(self._schedule) else 0.5)
        return due

    def ack(self, position: int) -> None:
        pass
