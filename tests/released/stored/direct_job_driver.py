"""Starts the processes of `direct_job.py` with either of two releases, and checks its output."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import duckdb
import pytest

from palm import Client
from tests.released.stored import direct_job
from tests.released.stored.direct_job import CUSTOMERS, ROWS, is_refused
from tests.released.trees import copy_for_release
from tests.support.cluster import Cluster, Running, cluster, wait_until

ROWS_PER_FILE = 2000
UNREADABLE = {50, 2500}
FAILED = sorted(UNREADABLE | set(filter(is_refused, range(ROWS))))
DELIVERED = sorted(set(range(ROWS)).difference(FAILED))
FOLDERS = ["parquet/{id}.parquet", "jsonl/{id}.jsonl"]
OUTPUTS = [*FOLDERS, "all.csv"]
WAIT_S = 90


def note_of(id: int) -> str:
    return "two\nlines" if id % 10 == 3 else f"note {id}"


class Job:
    """The files and processes of a direct job. A process is `old` for the release, or `new` for the working tree."""

    def __init__(self, deployment: Cluster, client: Client, folder: Path, released: str, rows_per_file: int) -> None:
        self.folder = folder
        self.named_jobs = client.named_jobs
        self.failed_places: list[str] = []
        self.deployment = deployment
        self._server_scripts = {"old": released, "new": ""}
        old_client = copy_for_release(direct_job.__file__, released, folder / "old")
        self._client_scripts = {"old": old_client, "new": direct_job.__file__}
        (folder / "in").mkdir()
        for first in range(0, ROWS, rows_per_file):
            self._write_orders(f"{first:04}.csv", range(first, min(first + rows_per_file, ROWS)))

    def _write_orders(self, name: str, ids: range) -> None:
        lines = ["id,note,cents"]
        for id in ids:
            if id in FAILED:
                self.failed_places.append(f"{name}:{len(lines) + 1}")
            cents = "many" if id in UNREADABLE else id
            lines += f'{id},"{note_of(id)}",{cents}'.splitlines()
        (self.folder / "in" / name).write_text("\n".join(lines) + "\n")

    def serve(self, age: str, server: str) -> Running:
        arguments = f"{direct_job.__file__}:{server}", "--name", "shop", "--allow-files", str(self.folder)
        worker = self.deployment.start("run", *arguments, script=self._server_scripts[age])
        worker.wait_for("serves at", within_s=WAIT_S)
        return worker

    def start(self, age: str, outputs: list[str]) -> Running:
        return self.deployment.start(*outputs, script=self._client_scripts[age], fresh=True)

    def finish(self, age: str, outputs: list[str]) -> None:
        client = self.start(age, outputs)
        assert client.wait(WAIT_S) == 0, client.output

    def drain_when_slow(self, worker: Running, client: Running) -> None:
        """Make a worker answer in the middle of its split."""
        wait_until((self.folder / "reached").exists, WAIT_S, lambda: client.output + worker.output)
        worker.interrupt()
        assert worker.wait(WAIT_S) == 0, worker.output

    def set_flags(self, *flags: str) -> None:
        for flag in ("slow rows", "held keys", "large", "crash", "repaired", "reached"):
            (self.folder / flag).unlink(missing_ok=True)
        for flag in flags:
            (self.folder / flag).touch()

    def rows(self, output: str) -> list[tuple]:
        return duckdb.execute(f"FROM '{self.folder / output.replace('{id}', '*')}' ORDER BY 1").fetchall()

    def check_ending(self) -> None:
        info = self.named_jobs.info("job")
        assert (info.state, info.ledger.delivered, info.ledger.failed) == ("finished", len(DELIVERED), len(FAILED))
        failures = self.named_jobs.failures("job")
        assert sorted(failure.id.split(":", 2)[2] for failure in failures) == sorted(self.failed_places)
        assert list(self.folder.rglob(".palm-*")) == []

    def check_invoices(self, ids: list[int]) -> list[int]:
        """Check that every output has the invoices of these orders once, and return the process that made each."""
        invoices, *others = map(self.rows, OUTPUTS)
        assert [invoice[:3] for invoice in invoices] == [(id, note_of(id), id / 100) for id in ids]
        assert all(other == invoices for other in others)
        return [invoice[3] for invoice in invoices]

    def check_totals(self) -> list[int]:
        """Check that each customer has its orders in the order of the input, and return the process that read each."""
        totals, other = map(self.rows, FOLDERS)
        assert totals == other
        pids = {}
        for customer, text in totals:
            orders = [tuple(map(int, order.split(":"))) for order in text.split()]
            assert [id for id, _ in orders] == [id for id in DELIVERED if id % CUSTOMERS == customer]
            pids.update(orders)
        assert len(totals) == CUSTOMERS
        return [pids[id] for id in DELIVERED]


@pytest.fixture
def job(released: str, mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    """A job in the test's parameter `mode`, which is "direct", "shipped" or "small shipped".

    The last has small files, whose operations are sent in groups.
    """
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    if mode != "direct":
        (tmp_path / "shipped").touch()
    with cluster() as deployment, Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        yield Job(deployment, client, tmp_path, released, 30 if mode == "small shipped" else ROWS_PER_FILE)
