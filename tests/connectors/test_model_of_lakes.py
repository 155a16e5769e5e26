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
        self.replaced_days: set[int | str] = set()
        """The days that have been replaced while a file was waiting for the nightly job."""

    def arrive(self) -> None:
        rows = [(day, next(self.numbers)) for day in self.rng.sample(DAYS, self.rng.randint(1, 2))]
        self.lake.upload(f"in/{next(self.numbers)}.csv", rows)
        self.waiting += rows

    def run_nightly(self) -> None:
        warnings = self.lake.run_nightly()
        # Limit in docs/file-jobs.md: "PALM compares only the time of the run's oldest input, so it also warns if the
        # other job has read something else."
        may_warn = any(day in self.replaced_days for day, _ in self.waiting)
        self.loaded += self.waiting
        self.waiting, self.replaced_days = [], set()
        if self.judge("bronze", Counter(self.loaded), warnings, may_warn=may_warn):
            reach("the rows of a backfill were repeated")
            self.backfill()

    def run_silver(self) -> None:
        expected = self.lake.rows()
        for day in self.judge("silver", expected, self.lake.run_silver()):
            reach("a correction counted twice")
            self.replace(f"bronze/**/day={day}/*.parquet" if self.lake.partition_by else "bronze", "silver")
        assert self.lake.rows("silver") == expected

    def backfill(self) -> None:
        self.replace("in/*.csv", "bronze")
        assert self.lake.rows() == Counter(self.loaded + self.waiting)
        if self.waiting:
            self.replaced_days.update(DAYS)

    def correct(self) -> None:
        days = [self.rng.choice(self.loaded)[0]] if self.lake.partition_by else DAYS
        self.lake.upload("fix/day.csv", [row for row in self.loaded if row[0] in days])
        self.replace("fix/day.csv", "bronze")
        if self.waiting:
            self.replaced_days.update(days)

    def hand_over_with_replace(self) -> None:
        self.lake.remove("in/")
        self.arrive()
        warnings = self.lake.run_nightly("successor", replace=True)
        if self.judge("bronze", Counter(self.loaded + self.waiting), warnings):
            reach("a late row deleted a day")

    def replace(self, source: str, folder: str) -> None:
        lake, name = self.lake, f"job-{next(self.numbers)}"
        nightly_is_direct, lake.direct = lake.direct, self.rng.random() < 0.5
        assert lake.run(name, source, folder, replace=True) == []
        lake.direct = nightly_is_direct
        if self.rng.random() < 0.4:
            lake.client.named_jobs.delete(name)
        lake.sim.run(1)

    def judge(self, folder: str, expected: Counter[Row], warnings: list[str], *, may_warn: bool = False) -> list:
        """Return the days that are wrong, each of which a warning must name."""
        found = self.lake.rows(folder)
        wrong_days = sorted({day for day, _ in (found - expected) + (expected - found)})
        assert wrong_days or may_warn or not warnings
        words = " ".join(warnings).replace(",", " ").split()
        for day in wrong_days:
            assert f"{self.lake.root}/bronze" in words
            assert f"day={day}" in words or not self.lake.partition_by
        return wrong_days


@pytest.mark.reaches("the rows of a backfill were repeated", "a correction counted twice", "a late row deleted a day")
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
        for step in [*nightly_steps, *steps, *nightly_steps, history.hand_over_with_replace]:
            step()
