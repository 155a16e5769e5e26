"""A running total for each of 10,000 users, from one JSON Lines file to another, compared with Bytewax.

Both keep their state in SQLite and can resume after a crash. Bytewax runs in one process, takes a snapshot every
second, and uses the same JSON library as PALM. It needs the extra `bench`.

There are 200,000 events. Bytewax keeps all states in memory, while PALM loads them for each batch.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Any

from msgspec import json

import palm
from bench.harness.figures import Figure, among, by_system, is_installed
from bench.harness.processes import Fleet, ask, journal_folder, peak_rss_kib

USERS = 10_000
BYTEWAX_BATCH = 10_000

Event = dict[str, Any]


class Totals(palm.KeyedServer):
    def key(self, event: dict) -> str:  # type: ignore[type-arg]  # the hint that users write
        return event["user"]  # type: ignore[no-any-return]  # a conversion would be timed

    def update(self, total: int | None, event: dict) -> tuple[int, dict]:  # type: ignore[type-arg]  # as above
        total = (total or 0) + event["cents"]
        return total, {"user": event["user"], "total": total}


def measure(*, smoke: bool, rounds: int) -> Figure:
    return compare("keyed_totals", 2_000 if smoke else 200_000, USERS, rounds)


def compare(name: str, events: int, users: int, rounds: int) -> Figure:
    with Fleet() as fleet:
        start = partial(fleet.rounds, f"{__name__}:rates", events=events, users=users)
        systems = {"PALM": start(etcd=start_server(fleet))}
        if is_installed("Bytewax", "bytewax"):
            systems["Bytewax"] = start(etcd=None)
        return among(name, "events/s", by_system(rounds, systems), "Bytewax", "at least", 1.3)


def start_server(fleet: Fleet) -> str:
    etcd = fleet.registry()
    fleet.server("totals", etcd, f"{__name__}:Totals")
    ask("bench.harness.client:instances", etcd=etcd, server="totals", count=1)
    return etcd


def rates(etcd: str | None, events: int, users: int) -> Iterator[float]:
    """Yield the events per second of one job after another, on PALM or, if `etcd` is None, on Bytewax."""
    run = _on_bytewax if etcd is None else partial(_on_palm, etcd)
    with journal_folder() as folder:
        source = _write_events(Path(folder, "in.jsonl"), events, users)
        expected = _running_totals(source)
        while True:
            with journal_folder() as state:
                sink, begin = Path(state, "out.jsonl"), perf_counter()
                run(source, sink)
                took_s = perf_counter() - begin
                rows = json.Decoder().decode_lines(sink.read_bytes())
            assert Counter((row["user"], row["total"]) for row in rows) == expected, "the totals are wrong"
            yield events / took_s


def peak_mib(etcd: str, users: int) -> float:
    """Run a job with one event for each user, and return this process's peak memory."""
    with journal_folder() as folder:
        _on_palm(etcd, _write_events(Path(folder, "in.jsonl"), users, users), Path(folder, "out.jsonl"))
    return peak_rss_kib(os.getpid()) / 1024


def _on_palm(etcd: str, source: Path, sink: Path) -> None:
    with palm.Client(etcd, journal=f"{sink.parent}/journal.db") as client:
        client.run("totals", palm.Files(source), "totals.update", into=palm.Files(sink))


def _on_bytewax(source: Path, sink: Path) -> None:
    from bytewax import operators
    from bytewax.connectors.files import FileSink, FileSource
    from bytewax.dataflow import Dataflow
    from bytewax.recovery import RecoveryConfig, init_db_dir
    from bytewax.run import cli_main

    def update(total: int | None, event: Event) -> tuple[int, str]:
        total = (total or 0) + event["cents"]
        return total, json.encode({"user": event["user"], "total": total}).decode()

    def parse(lines: list[str]) -> list[tuple[str, Event]]:
        return [(event["user"], event) for event in map(json.decode, lines)]

    flow = Dataflow("totals")
    lines = operators.input("read", flow, FileSource(source, batch_size=BYTEWAX_BATCH))
    totals = operators.stateful_map("update", operators.flat_map_batch("parse", lines, parse), update)
    sink.touch()
    operators.output("write", totals, FileSink(sink))
    init_db_dir(sink.parent, 1)
    cli_main(flow, epoch_interval=timedelta(seconds=1), recovery_config=RecoveryConfig(sink.parent))


def _write_events(path: Path, events: int, users: int) -> Path:
    with path.open("wb") as file:
        # Multiplying by a prime scatters the users.
        file.writelines(b'{"user":"u%d","cents":%d}\n' % (n * 7919 % users, n % 97) for n in range(events))
    return path


def _running_totals(source: Path) -> Counter[tuple[str, int]]:
    totals, rows = Counter[str](), Counter[tuple[str, int]]()
    for event in json.Decoder().decode_lines(source.read_bytes()):
        totals[event["user"]] += event["cents"]
        rows[event["user"], totals[event["user"]]] += 1
    return rows
