"""The CPU time of a job whose rows have a list of 384 floats, into Parquet compared with JSON Lines.

It counts only the processes that write the files: the client of an ordinary job, and the workers of a direct one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

import duckdb

import palm
from bench.files.folder_jobs import Workers, clear
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import Fleet, journal_folder
from bench.tables.table_functions import DIMENSIONS

ROWS = 10_000

_NOISE = list(map(Random(0).uniform, [-1] * 100_000, [1] * 100_000))


@dataclass
class Text:
    id: int


@dataclass
class Embedding:
    id: int
    vector: list[float]


class Model(palm.RegisteredServer):
    def embed(self, text: Text) -> Embedding:
        start = text.id * 389 % (len(_NOISE) - DIMENSIONS)
        return Embedding(text.id, _NOISE[start : start + DIMENSIONS])


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    rows = 100 if smoke else ROWS
    with journal_folder() as root, Fleet() as fleet:
        Path(root, "in.csv").write_text("id\n" + "".join(f"{id}\n" for id in range(rows)))
        workers = Workers(fleet, f"{__name__}:Model", root)
        for name, direct in ("float_lists", False), ("float_lists_direct", True):
            systems = {
                "PALM": _start(workers, Path(root), "parquet", rows, direct),
                "JSON Lines": _start(workers, Path(root), "jsonl", rows, direct),
            }
            for warm_up in [] if smoke else systems.values():
                warm_up()
            yield among(name, "µs of CPU per row", by_system(rounds, systems), "JSON Lines", "at most", 2)


def _start(workers: Workers, root: Path, suffix: str, rows: int, direct: bool) -> Callable[[], float]:
    out = root / "out"
    next_job = workers.start_client(
        "embed", {"path": f"{root}/in.csv"}, {"path": f"{out}/{{id}}.{suffix}"}, direct=direct
    )

    def run() -> float:
        clear(out)
        job = next_job()
        with duckdb.connect() as database:
            found = database.sql(f"SELECT count(DISTINCT id), sum(len(vector)) FROM '{out}/*.{suffix}'").fetchall()
        assert found == [(rows, rows * DIMENSIONS)], f"wrong rows: {found}"
        return (job.workers_cpu_s if direct else job.client_cpu_s) / rows * 1e6

    return run
