"""A stream with a state for each user and a window for each page, on SQLite, with a million users.

The baseline is the same computation written by hand with `client.map` and `sqlite3`. It sends states and events to the
same server in shards, counts the windows itself, and commits each batch with its position. Unlike a named job, it
stores neither inputs nor outcomes, and one failing event would stop it.
"""

from __future__ import annotations

import json
import os
import sqlite3
import tempfile
from collections import Counter
from contextlib import closing
from time import perf_counter
from typing import Any, Iterator

import msgspec

from bench.figures import Figure, alternate, compared
from bench.processes import Fleet, ask, peak_rss_kib
from palm import Client, KeyedServer, RegisteredServer, Window, WindowedServer

PAGES = 1000
EVENTS_PER_MINUTE = 100_000
HAND_BATCH, HAND_SHARDS = 10_000, 8


class Click(msgspec.Struct):
    user: str
    page: int
    at: float
    count: int = 1


class Users(KeyedServer):
    def key(self, click: Click) -> str:
        return click.user

    def update(self, clicks: int | None, click: Click) -> tuple[int, Click]:
        return (clicks or 0) + 1, click


class Minutes(WindowedServer):
    window = Window(60)

    def key(self, click: Click) -> int:
        return click.page

    def time(self, click: Click) -> float:
        return click.at

    def add(self, one: Click, other: Click) -> Click:
        return Click("", one.page, one.at, one.count + other.count)


class Shards(RegisteredServer):
    def update(self, shard: tuple[dict[str, int], list[Click]]) -> tuple[dict[str, int], list[Click]]:
        states, clicks = shard
        for click in clicks:
            states[click.user] = states.get(click.user, 0) + 1
        return states, clicks


class Clicks:
    """A sequence of events that are generated on demand. The users occur in a scattered order."""

    def __init__(self, events: int, users: int) -> None:
        self._events, self._users = events, users

    def __len__(self) -> int:
        return self._events

    def __iter__(self) -> Iterator[Click]:
        return map(self.__getitem__, range(self._events))

    def __getitem__(self, n: int) -> Click:
        return Click(f"user-{n * 7919 % self._users}", n % PAGES, n * 60 / EVENTS_PER_MINUTE)


def measure(*, smoke: bool, rounds: int) -> Figure:
    events = 2_000 if smoke else 1_000_000
    with Fleet() as fleet:
        etcd = start_servers(fleet, "Users", "Minutes", "Shards")
        palm, by_hand = alternate(
            min(rounds, 3),
            lambda: ask("bench.keyed_stream:named_job", etcd=etcd, events=events, users=events)["rate"],
            lambda: ask("bench.keyed_stream:by_hand", etcd=etcd, events=events, users=events),
        )
    target = "at least 20000 events/s (baseline: written by hand)"
    return compared("keyed_stream", "events/s", palm, by_hand, target, lambda rate, _: rate >= 20_000, events=events)


def start_servers(fleet: Fleet, *classes: str) -> str:
    etcd = fleet.registry()
    for name in classes:
        fleet.server(name.lower(), etcd, f"bench.keyed_stream:{name}", "--workers", "2")
    for name in classes:
        ask("bench.client:instances", etcd=etcd, server=name.lower(), count=2)
    return etcd


def named_job(etcd: str, events: int, users: int) -> dict[str, float]:
    """Return the events per second, and this process's peak memory in MiB."""
    with tempfile.TemporaryDirectory() as folder, Client(etcd, journal=f"{folder}/journal.db") as client:
        began = perf_counter()
        run = client.run("clicks", Clicks(events, users), ["users.update", "minutes.add"])
        rate, peak = events / (perf_counter() - began), peak_rss_kib(os.getpid()) / 1024
        windows = [outcome.results[0] for outcome in run.outcomes() if outcome.sequence is None]
        assert sum(json.loads(window)["value"]["count"] for window in windows) == events
        assert sum(clicks for _, clicks in run.stream.states(returns=int)) == events
    return {"rate": rate, "peak_mib": peak}


def by_hand(etcd: str, events: int, users: int) -> float:
    clicks, windows = Clicks(events, users), Counter[tuple[int, int]]()
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(sqlite3.connect(f"{folder}/state.db")) as db,
        Client(etcd) as client,
    ):
        db.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; CREATE TABLE job (id INTEGER PRIMARY KEY, head);"
            "CREATE TABLE states (key TEXT PRIMARY KEY, value); CREATE TABLE counts (minute, page, count)"
        )
        began = perf_counter()
        for start in range(0, events, HAND_BATCH):
            stop = min(events, start + HAND_BATCH)
            shards: list[Any] = [({}, []) for _ in range(HAND_SHARDS)]
            for click in map(clicks.__getitem__, range(start, stop)):
                states, own = shards[hash(click.user) % HAND_SHARDS]
                states.update(db.execute("SELECT key, value FROM states WHERE key = ?", [click.user]))
                own.append(click)
            for states, own in client.map(shards, "shards.update", returns=tuple[dict[str, int], list[Click]]):
                db.executemany("INSERT OR REPLACE INTO states VALUES (?, ?)", states.items())
                windows.update((int(click.at // 60), click.page) for click in own)
            closed = [window for window in windows if stop == events or window[0] < stop // EVENTS_PER_MINUTE]
            db.executemany("INSERT INTO counts VALUES (?, ?, ?)", [(*one, windows.pop(one)) for one in closed])
            db.execute("INSERT OR REPLACE INTO job VALUES (1, ?)", [json.dumps([stop, list(windows.items())])])
            db.commit()
        rate = events / (perf_counter() - began)
        assert db.execute("SELECT sum(count) FROM counts").fetchone() == (events,)
    return rate
