"""In any history of jobs on a lake with two layers, each run leaves the right rows and is quiet, or it warns.

After a warning, the model follows the remedy, which must quietly restore the right rows.
"""

from __future__ import annotations

from collections import Counter
from itertools import count
from random import Random

import pytest

from tests.connectors.lakes import PLACES, Lake, Row, open_lake
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

DAYS = [1, 2, 10]


class History:
    def __init__(self, lake: Lake, rng: Random) -> None:
        self.lake, self.rng, self.numbers = lake, rng, count()
        self.loaded: list[Row] = []
        self.waiting: list[Row] = []
        self.has_backfilled_input = False
        """Whether a backfill has loaded a file that the nightly job has yet to skip."""

    def arrive(self) -> None:
        rows = [(day, next(self.numbers)) for day in self.rng.sample(DAYS, self.rng.randint(1, 2))]
        self.lake.upload(f"in/{next(self.numbers)}.csv", rows)
        self.waiting += rows

    def run_nightly(self) -> None:
        warnings = self.lake.run_nightly()
        self.loaded += self.waiting
        assert self.lake.rows() == Counter(self.loaded)
        assert all("skipping input" in text for text in warnings) and bool(warnings) == self.has_backfilled_input
        if warnings:
            reach("the files of a backfill were skipped")
        self.waiting, self.has_backfilled_input = [], False

    def run_silver(self) -> None:
        expected = self.lake.rows()
        for day in self.judge("silver", expected, self.lake.run_silver()):
            reach("a correction counted twice")
            self.replace(f"bronze/**/day={day}/*.parquet" if self.lake.partition_by else "bronze", "silver")
        assert self.lake.rows("silver") == expected

    def backfill(self) -> None:
        self.has_backfilled_input |= bool(self.waiting)
        self.replace("in/*.csv", "bronze")
        assert self.lake.rows() == Counter(self.loaded + self.waiting)

    def correct(self) -> None:
        if self.has_backfilled_input:
            self.run_nightly()
        days = [self.rng.choice(self.loaded)[0]] if self.lake.partition_by else DAYS
        self.lake.upload("fix/day.csv", [row for row in self.loaded if row[0] in days])
        self.replace("fix/day.csv", "bronze")

    def replace(self, source: str, folder: str) -> None:
        lake, name = self.lake, f"job-{next(self.numbers)}"
        nightly_is_direct, lake.direct = lake.direct, self.rng.random() < 0.5
        assert lake.run(name, source, folder, replace=True) == []
        lake.direct = nightly_is_direct
        # Limit in docs/file-jobs.md: "The journal forgets the files of a job that is deleted."
        if self.rng.random() < 0.4 and not self.has_backfilled_input:
            lake.client.named_jobs.delete(name)
        lake.sim.run(1)

    def judge(self, folder: str, expected: Counter[Row], warnings: list[str]) -> list:
        """Return the days that are wrong, each of which a warning must name."""
        found = self.lake.rows(folder)
        wrong_days = sorted({day for day, _ in (found - expected) + (expected - found)})
        assert wrong_days or not warnings
        words = " ".join(warnings).replace(",", " ").split()
        for day in wrong_days:
            assert f"{self.lake.root}/bronze" in words
            assert f"day={day}" in words or not self.lake.partition_by
        return wrong_days


@pytest.mark.reaches("the files of a backfill were skipped", "a correction counted twice")
@random_examples(12)
def test_each_run_is_right_and_quiet_or_warns_with_a_remedy_that_works(seed):
    rng = Random(seed)
    mode = "shipped" if seed % 2 else True
    with open_lake(rng.choice(PLACES), direct=rng.random() < 0.5 and mode, seed=seed) as lake:
        lake.file = rng.choice(["{id}.parquet", "{id}.parquet", "part-{id}.parquet", "{id}/rows.parquet"])
        lake.partition_by = rng.choice(["day", "day", None])
        lake.store.page_keys = rng.choice([3, 1000])
        history = History(lake, rng)
        nightly_steps = [history.arrive, history.run_nightly, history.run_silver]
        steps = rng.choices([*nightly_steps, history.arrive, history.backfill, history.correct], k=7)
        for step in [*nightly_steps, *steps, *nightly_steps]:
            step()
