"""An incremental job against a model of its inbox, while runs are cut short and the journal loses commits.

The sink is a table in the journal, so every row must arrive exactly once even after a failover.
"""

from __future__ import annotations

import gzip
import json
import os
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random

import pyarrow
import pyarrow.parquet
import pytest

from palm import Files, Merge, RegisteredServer, Table
from palm.connectors.files.source import file_source
from palm.testing import Simulation
from tests.direct.buckets import object_store
from tests.named_jobs.test_lost_commits import inject_failovers, run_until_stable
from tests.support.examples import seeds

NIGHTS = 4


@dataclass
class Row:
    n: int


class Rows(RegisteredServer):
    def copy(self, row: Row) -> Row:
        return row

    def unwrap(self, merged: dict) -> Row:
        return Row(int(merged["files"]["n"]))


class CutShort(Files):
    """Raises once it has returned `batches` batches."""

    batches = 0

    def read(self, position):
        self.batches -= 1
        if self.batches < 0:
            raise InterruptedError
        return super().read(position)


def write_numbers(path: Path, numbers: list[int]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    lines = "".join(json.dumps({"n": number}) + "\n" for number in numbers).encode()
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.table({"n": pyarrow.array(numbers, "int64")}), path, row_group_size=2)
    elif path.suffix == ".csv":
        path.write_text("n\n" + "".join(f"{number}\n" for number in numbers))
    else:
        path.write_bytes(gzip.compress(lines) if path.suffix == ".gz" else lines)


class Inbox:
    """The files, and what the job must make of them."""

    def __init__(self, folder: Path, rng: Random) -> None:
        self.folder, self._rng, self._numbers = folder, rng, count(1)
        self.expected: list[int] = []
        self.unread: list[Path] = []
        self.finished: list[Path] = []
        self.failures = 0

    def add_files(self) -> None:
        rng = self._rng
        for _ in range(rng.randint(1, 3)):
            name = rng.choice(["", "sub/", "é /"]) + f"{rng.choice('amz')}{next(self._numbers)}"
            path = self.folder / (name + rng.choice([".csv", ".jsonl", ".jsonl.gz", ".parquet"]))
            numbers = [next(self._numbers) for _ in range(rng.choice([0, 1, 3, 4, 7]))]
            write_numbers(path, numbers)
            os.utime(path, (rng.randrange(2**30),) * 2)
            self.expected += numbers
            self.unread.append(path)

    def disturb_finished_files(self) -> None:
        for path in list(self.finished):
            change = self._rng.choice(["none", "none", "touch", "grow", "remove"])
            if change == "touch":
                os.utime(path, (self._rng.randrange(2**30),) * 2)
            elif change == "grow":
                path.write_bytes(path.read_bytes() + b"more")
                self.failures += 1
            elif change == "remove":
                path.unlink()
                self.finished.remove(path)


@pytest.mark.parametrize("in_bucket", [False, True])
@pytest.mark.parametrize("seed", seeds(300, in_ci=4))
def test_each_row_arrives_once_and_each_change_fails_once(
    seed: int, in_bucket: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(seed)
    monkeypatch.setattr(file_source, "BATCH_RECORDS", rng.choice([1, 3, 100]))
    monkeypatch.setattr(file_source, "BATCH_FILES", rng.choice([1, 2, 32]))
    is_merged = seed % 2 == 1
    with object_store() as store, Simulation(seed=seed) as sim:
        store.make_distant(Random(seed))
        sim.serve(Rows, name="rows", service_s=0.01)
        client, inbox = sim.client(), Inbox(sim.folder / "in", rng)

        def run(batches: int = 10**6):
            files = CutShort(store.mirror(inbox.folder) if in_bucket else inbox.folder, incremental=True)
            files.batches = batches
            source, route = (Merge(files=files), "rows.unwrap") if is_merged else (files, "rows.copy")
            return client.run("job", source, route, into=Table("numbers"), max_failures=None)

        for _ in range(NIGHTS):
            inbox.disturb_finished_files()
            inbox.add_files()
            while rng.random() < 0.6:
                with suppress(InterruptedError):
                    run(batches=rng.randrange(4))
                inbox.add_files()
            inject_failovers(sim, rng, 0.1)
            ledger = run_until_stable(sim, run).ledger
            inbox.finished += inbox.unread
            inbox.unread.clear()
            assert (ledger.delivered, ledger.failed) == (len(inbox.expected), inbox.failures)
            if inbox.expected:
                with sim.journal.transaction(read_only=True) as tx:
                    assert [n for (n,) in tx.execute("SELECT n FROM numbers ORDER BY n")] == inbox.expected
