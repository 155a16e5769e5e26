"""A night of an incremental job that finds one new file among 20,000 known ones, compared with listing them.

The baseline asks fsspec for the names, sizes and times in the folder. The night includes starting a client.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median
from time import perf_counter

import duckdb
import fsspec

import palm
from bench.files.folder_jobs import Workers
from bench.harness.figures import Figure, among, by_system
from bench.harness.processes import Fleet, journal_folder

KNOWN_FILES = 20_000


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    with journal_folder() as root, Fleet() as fleet:
        etcd = Workers(fleet, "bench.files.file_palm:Convert", root).etcd
        for name, direct in ("file_night", False), ("file_night_direct", True):
            yield _compare(name, _Shop(etcd, Path(root, name), direct), 20 if smoke else KNOWN_FILES, rounds)


def _compare(name: str, shop: _Shop, known_files: int, rounds: int) -> Figure:
    shop.night_s(new_files=known_files)
    seconds = by_system(rounds, {"PALM": lambda: shop.night_s(new_files=1), "listing": shop.listing_s})
    shop.check()
    figure = among(name, "s", seconds, "listing", "at most")
    is_met = figure.palm <= 2 * median(seconds["listing"]) + 1
    return replace(figure, target="at most twice the listing, plus 1 s", met=is_met)


class _Shop:
    """A folder that gets files with one order each, and the job that reads it."""

    def __init__(self, etcd: str, folder: Path, direct: bool) -> None:
        self._etcd = etcd
        self._folder = folder
        self._direct = direct
        self._ids = count()
        (folder / "in").mkdir(parents=True)

    def night_s(self, new_files: int) -> float:
        for _ in range(new_files):
            id = next(self._ids)
            name = f"{id * 7919 % 100_003:06}.csv"  # a new file sorts among the known ones
            (self._folder / "in" / name).write_text(f"id,customer,quantity,cents,note\n{id},ada,1,250,tea\n")
        begin = perf_counter()
        with palm.Client(self._etcd, journal=f"{self._folder}/journal.db") as client:
            source = palm.Files(f"{self._folder}/in/*.csv", incremental=True)
            into = palm.Files(f"{self._folder}/out/{{id}}.parquet")
            client.run("nightly", source, "work.run", into=into, direct=self._direct)
        return perf_counter() - begin

    def listing_s(self) -> float:
        begin = perf_counter()
        fsspec.filesystem("file").ls(f"{self._folder}/in", detail=True)
        return perf_counter() - begin

    def check(self) -> None:
        with duckdb.connect() as database:
            rows = database.execute("SELECT id FROM read_parquet(?) ORDER BY id", [f"{self._folder}/out/*.parquet"])
            assert rows.fetchall() == [(id,) for id in range(next(self._ids))], "rows are missing or repeated"
