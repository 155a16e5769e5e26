"""A keyed stream with windows and its serial computation, for the stream scenario and for tests/named_jobs/streams."""

from __future__ import annotations

import random
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from palm import JobTakenOver, KeyedServer, Window, WindowedServer, WindowResult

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
    """Return about one click per second. They are a little out of order, and every tenth is 100 s behind."""
    rng = random.Random(count)
    return [
        Click(f"user-{rng.randrange(users)}", n - (100 if n and n % 10 == 0 else rng.randrange(10)), n)
        for n in range(count)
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


class Paced:
    """A source that delivers ten events at a time."""

    def __init__(self, events: list[Click], pause_s: float) -> None:
        self._events = events
        self._pause_s = pause_s

    def read(self, position: int | None) -> list[tuple[int, Click]] | None:
        start = 0 if position is None else position + 1
        time.sleep(self._pause_s)
        return list(enumerate(self._events[start : start + 10], start)) or None

    def ack(self, position: int) -> None:
        pass


def main(client: Any) -> None:
    events = clicks(180)
    run = client.run("clicks", Paced(events, 0.25), ROUTE, max_failures=None)
    expected = serial(events)
    assert observed(client, "clicks") == expected
    assert run.ledger.failed == len(expected["late"]) and run.ledger.delivered == len(events) - run.ledger.failed


def until_taken_over(client: Any) -> None:
    with suppress(JobTakenOver):
        main(client)
