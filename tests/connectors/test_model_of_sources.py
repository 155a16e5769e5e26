"""Every source reads each record once and in order, with its id and origin, wherever a job stops and resumes.

The model plays the job: it reads, restarts, and goes back to a position whose successors it has not committed. While
it is stopped, the data grows or is disturbed. `inputs.py` has the data of each kind of source. Kafka's test
is in `test_kafka.py`, which has a broker.
"""

from __future__ import annotations

import json
import pickle
import time
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest

from palm import Files
from palm.connectors.files.formats import csv_rows, parquet
from palm.connectors.files.source import file_source
from palm.connectors.files.storage import read_ahead
from palm.connectors.kafka import kafka_source
from palm.connectors.sql import query
from palm.journal.urls import open_journal
from palm.named_jobs import iterable_sources
from palm.named_jobs.connector import JobContext
from tests.connectors.inputs import Folder, Input, Listed, Rows
from tests.direct.buckets import object_store
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

LIMITS = [
    (iterable_sources, "BATCH_RECORDS", [1, 3]),
    (file_source, "BATCH_RECORDS", [1, 2, 3, 5]),
    (file_source, "BATCH_FILES", [1, 2, 32]),
    (file_source, "BATCH_BYTES", [60, 1000, 1000]),
    (csv_rows, "_BLOCK_ROWS", [2, 256]),
    (parquet, "_BATCH_ROWS", [2, 3]),
    (query, "FIRST_PAGE_ROWS", [1, 2]),
    (query, "MAX_PAGE_ROWS", [2, 4]),
    (kafka_source, "BATCH_RECORDS", [1, 3]),
    (kafka_source, "POLL_TIMEOUT_S", [0.1]),
    (kafka_source, "TOPIC_CHECK_S", [0, 5]),
]
"""Small values for the limits, so that a few records meet them."""


class Job:
    def __init__(self, data: Input, journal: Any) -> None:
        self.data, self.context = data, JobContext("job", "token", journal)
        self.source = data.new_source()
        self.description = self.source.describe()
        self.source.open(self.context)
        self.position: Any = None
        self.counts = Counter[Any]()
        """The number of items of each lane that lie before the position."""
        self.commit()

    def read(self) -> bool:
        """Check the next batch. Returns False at the end."""
        batch = self.source.read(self.position)
        if batch is not None:
            self.position = json.loads(json.dumps(batch.position))
            for item in self.data.items_in(batch):
                lane = [one for one in self.data.items if one.lane == item.lane]
                assert [item] == lane[self.counts[item.lane] :][:1]
                self.counts[item.lane] += 1
        if has_ended := self.data.has_ended(batch):
            assert self.counts.total() == len(self.data.items), "records were skipped"
        return not has_ended

    def read_to_end(self) -> None:
        deadline = time.monotonic() + 60
        while self.read():
            assert time.monotonic() < deadline, "the source does not end"

    def commit(self) -> None:
        self.committed = self.position, self.counts.copy()

    def restart(self) -> None:
        self.source.close()
        self.source = pickle.loads(pickle.dumps(self.data.new_source()))
        assert self.source.describe() == self.description
        self.source.open(self.context)

    def lose_uncommitted_reads(self) -> None:
        """As after a failover of the journal, where the same object is opened again."""
        if self.committed[0] != self.position:
            reach("a source goes back")
            self.source.close()
            self.source.open(self.context)
            self.position, self.counts = self.committed[0], self.committed[1].copy()

    def grow(self) -> None:
        self.source.close()
        self.data.grow()
        self.restart()

    def disturb(self) -> None:
        self.data.disturb(self)
        self.commit()
        self.restart()

    def expect_error(self, error: type[Exception]) -> None:
        self.restart()
        with pytest.raises(error):
            self.source.read(self.position)

    def take_steps(self, rng: Random, steps: int) -> None:
        faults = rng.sample([self.restart, self.lose_uncommitted_reads, self.grow, self.disturb], 3)
        try:
            for step in rng.choices([*faults, self.commit, *[self.read] * 6], k=steps):
                step()
            self.read_to_end()
        finally:
            self.source.close()


def shrink_limits(rng: Random, patch: pytest.MonkeyPatch) -> Random:
    for module, name, values in LIMITS:
        patch.setattr(module, name, rng.choice(values))
    return rng


@pytest.mark.reaches(
    "a source goes back",
    "a file is touched",
    "a record changes after it was read",
    "a finished file grows",
    "a finished file is removed",
)
def test_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    @random_examples(70)
    def check(seed: int) -> None:
        rng = shrink_limits(Random(seed), monkeypatch)
        Job(Folder(rng, tmp_path), None).take_steps(rng, 30)

    check()


@pytest.mark.reaches("a source goes back", "downloads overlap")
def test_files_in_a_bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The threads and the delays are real. Files over `MAX_AHEAD_BYTES` are opened like large ones."""

    @random_examples(15)
    def check(seed: int) -> None:
        rng, delays = shrink_limits(Random(seed), monkeypatch), Random(seed)
        monkeypatch.setattr(read_ahead, "MAX_AHEAD_BYTES", rng.choice([100, 10_000, 10_000]))
        monkeypatch.setattr(read_ahead, "FRESH_S", rng.choice([0, 5]))
        with object_store() as store:
            store.delay_s = lambda: delays.uniform(0, 0.001)
            folder = Folder(rng, tmp_path)
            for _ in range(3):
                folder.grow()
            folder.new_source = lambda: Files(store.mirror(folder.root), **folder.options)
            Job(folder, None).take_steps(rng, 30)
        if store.most_at_once > 1:
            reach("downloads overlap")

    check()


@pytest.mark.reaches("a source goes back", "a key is not unique")
@pytest.mark.parametrize(("dialect", "examples"), [("sqlite", 30), ("postgresql", 8)])
def test_query(dialect: str, examples: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request) -> None:
    @random_examples(examples)
    def check(seed: int) -> None:
        rng = shrink_limits(Random(seed), monkeypatch)
        job = Job(Rows(rng, journal, url), journal)
        job.disturb()
        job.take_steps(rng, 12)

    url = f"sqlite:///{tmp_path}/shop.db" if dialect == "sqlite" else request.getfixturevalue("postgres_url")
    with closing(open_journal(url)) as journal:
        check()


@pytest.mark.reaches("a source goes back")
def test_sequence(monkeypatch: pytest.MonkeyPatch) -> None:
    @random_examples(10)
    def check(seed: int) -> None:
        rng = shrink_limits(Random(seed), monkeypatch)
        Job(Listed(rng), None).take_steps(rng, 20)

    check()
