"""The visits of 10,000 users, from one JSON Lines file to another, compared with Bytewax's session windows.

The clicks are up to two seconds out of order. The systems are set up as in `keyed_totals`, so both can resume.

A `TimedServer` groups 200,000 clicks into 40,000 visits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

from msgspec import json

import palm
from bench.harness.figures import Figure, among, by_system, is_installed
from bench.harness.processes import Fleet, ask, journal_folder
from bench.keyed_streams.keyed_totals import BYTEWAX_BATCH, Event

USERS, CLICKS_PER_VISIT, ACTIVE_USERS = 10_000, 5, 500
GAP_S, LATE_S, CLICKS_PER_S = 30, 2, 100


class Visits(palm.TimedServer):
    late = LATE_S

    def key(self, click: Event) -> Any:
        return click["user"]

    def time(self, click: Event) -> Any:
        return click["at"]

    def add(self, visit: Event | None, click: Event) -> tuple[Event, None]:
        return {"user": click["user"], "last": click["at"], "clicks": visit["clicks"] + 1 if visit else 1}, None

    def due(self, visit: Event) -> Any:
        return visit["last"] + GAP_S

    def on_due(self, visit: Event) -> tuple[None, Event]:
        return None, {"user": visit["user"], "clicks": visit["clicks"]}


def measure(*, smoke: bool, rounds: int) -> Figure:
    with Fleet() as fleet:
        start = partial(fleet.rounds, f"{__name__}:rates", events=2_500 if smoke else 200_000)
        etcd = fleet.registry()
        fleet.server("visits", etcd, f"{__name__}:Visits")
        ask("bench.harness.client:instances", etcd=etcd, server="visits", count=1)
        systems = {"PALM": start(etcd=etcd)}
        if is_installed("Bytewax", "bytewax"):
            systems["Bytewax"] = start(etcd=None)
        return among("sessions", "events/s", by_system(rounds, systems), "Bytewax", "at least", 1.0)


def rates(etcd: str | None, events: int) -> Iterator[float]:
    """Yield the events per second of one job after another, on PALM or, if `etcd` is None, on Bytewax."""
    run = _on_bytewax if etcd is None else partial(_on_palm, etcd)
    with journal_folder() as folder:
        source = Path(folder, "in.jsonl")
        source.write_bytes(json.Encoder().encode_lines(map(_click, range(events))))
        clicks = Counter(_click(number)["user"] for number in range(events))
        expected = {(user, CLICKS_PER_VISIT): count // CLICKS_PER_VISIT for user, count in clicks.items()}
        while True:
            with journal_folder() as state:
                sink, begin = Path(state, "out.jsonl"), perf_counter()
                run(source, sink)
                took_s = perf_counter() - begin
                rows = json.Decoder().decode_lines(sink.read_bytes())
            assert Counter((row["user"], row["clicks"]) for row in rows) == expected, "the visits are wrong"
            yield events / took_s


def _click(number: int) -> Event:
    """A group of users takes turns until each has made a visit, and is then replaced by the next group."""
    group = number // (ACTIVE_USERS * CLICKS_PER_VISIT)
    user = (group * ACTIVE_USERS + number % ACTIVE_USERS) % USERS
    return {"user": f"u{user}", "at": 1_700_000_000 + number // CLICKS_PER_S - number * 7919 % (LATE_S + 1)}


def _on_palm(etcd: str, source: Path, sink: Path) -> None:
    with palm.Client(etcd, journal=f"{sink.parent}/journal.db") as client:
        client.run("visits", palm.Files(source), "visits.add", into=palm.Files(sink))


def _on_bytewax(source: Path, sink: Path) -> None:
    from bytewax import operators
    from bytewax.connectors.files import FileSink, FileSource
    from bytewax.dataflow import Dataflow
    from bytewax.operators.windowing import EventClock, SessionWindower, fold_window
    from bytewax.recovery import RecoveryConfig, init_db_dir
    from bytewax.run import cli_main

    def parse(lines: list[str]) -> list[tuple[str, datetime]]:
        return [(click["user"], datetime.fromtimestamp(click["at"], UTC)) for click in map(json.decode, lines)]

    def report(visit: tuple[str, tuple[int, int]]) -> tuple[str, str]:
        return visit[0], json.encode({"user": visit[0], "clicks": visit[1][1]}).decode()

    flow, start = Dataflow("visits"), datetime.now(UTC)
    lines = operators.input("read", flow, FileSource(source, batch_size=BYTEWAX_BATCH))
    # With a frozen clock, no click is late however slow the machine is, and Bytewax sets no alarms.
    clock: Any = EventClock(lambda at: at, timedelta(seconds=LATE_S), lambda: start, lambda _: None)
    clicks, windower = operators.flat_map_batch("parse", lines, parse), SessionWindower(timedelta(seconds=GAP_S))
    visits = fold_window("count", clicks, clock, windower, int, lambda count, _: count + 1, int.__add__, ordered=False)
    sink.touch()
    operators.output("write", operators.map("report", visits.down, report), FileSink(sink))
    init_db_dir(sink.parent, 1)
    cli_main(flow, epoch_interval=timedelta(seconds=1), recovery_config=RecoveryConfig(sink.parent))
