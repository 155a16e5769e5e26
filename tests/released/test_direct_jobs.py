"""A direct job that an earlier release began continues, and the releases' clients and workers run one together."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import duckdb
import pytest

from palm import Client
from tests.released import direct_job
from tests.released.direct_job import CUSTOMERS, ROWS, SLOW_FROM, is_refused
from tests.released.test_together import RELEASES, released
from tests.support.cluster import Cluster, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

pytestmark = pytest.mark.parametrize("release", RELEASES[6:])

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

    def __init__(
        self, deployment: Cluster, client: Client, folder: Path, released: str, rows_per_file: int = ROWS_PER_FILE
    ) -> None:
        self.folder = folder
        self.named_jobs = client.named_jobs
        self.failed_places: list[str] = []
        self._deployment = deployment
        self._server_scripts = {"old": released, "new": ""}
        # A script imports the package `palm` that is beside it.
        (folder / "old").mkdir()
        (folder / "old/palm").symlink_to(Path(released).with_name("palm"))
        self._client_scripts = {"old": shutil.copy(direct_job.__file__, folder / "old"), "new": direct_job.__file__}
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
        worker = self._deployment.start("run", *arguments, script=self._server_scripts[age])
        worker.wait_for("serves at", within_s=WAIT_S)
        return worker

    def start(self, age: str, outputs: list[str]) -> Running:
        return self._deployment.start(*outputs, script=self._client_scripts[age], fresh=True)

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
def job(released: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    monkeypatch.setenv("JOB_FOLDER", str(tmp_path))
    with cluster() as deployment, Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
        yield Job(deployment, client, tmp_path, released)


@pytest.mark.parametrize("files", ["unpublished", "published"])
def test_job_that_the_release_began_continues_and_retries_its_failed_rows(job: Job, files: str) -> None:
    """The release commits a part of a file, with failed rows. Its client dies before or after publishing that part."""
    job.set_flags("slow rows", *["crash"] * (files == "unpublished"))
    old_worker, old_client = job.serve("old", "Billing"), job.start("old", OUTPUTS)
    job.drain_when_slow(old_worker, old_client)
    if files == "unpublished":
        assert old_client.wait(WAIT_S) == direct_job.CRASHED, old_client.output
        assert list(job.folder.glob("parquet/*.parquet")) == []
    else:
        wait_until(lambda: any(job.folder.glob("jsonl/*.jsonl")), WAIT_S, lambda: old_client.output)
        old_client.kill()
    begun = job.named_jobs.info("job").ledger
    assert begun.failed and SLOW_FROM <= begun.delivered + begun.failed < ROWS_PER_FILE

    job.set_flags()
    new_worker = job.serve("new", "Billing")
    job.finish("new", OUTPUTS)

    job.check_ending()
    pids = job.check_invoices(DELIVERED)
    assert pids == [old_worker.pid] * begun.delivered + [new_worker.pid] * (len(DELIVERED) - begun.delivered)

    job.set_flags("repaired")
    job.named_jobs.retry("job")
    job.finish("new", OUTPUTS)
    job.check_invoices(sorted(set(range(ROWS)) - UNREADABLE))


def test_map_reduce_that_the_release_began_keeps_its_tables(job: Job) -> None:
    job.set_flags("slow rows")
    old_worker, old_client = job.serve("old", "Totals"), job.start("old", FOLDERS)
    job.drain_when_slow(old_worker, old_client)
    wait_until(lambda: job.named_jobs.info("job").ledger.failed > 0, WAIT_S, lambda: old_client.output)
    old_client.kill()
    assert 0 < job.named_jobs.info("job").share_done < 1

    job.set_flags()
    new_worker = job.serve("new", "Totals")
    job.finish("new", FOLDERS)

    job.check_ending()
    pids = job.check_totals()
    assert set(pids[: DELIVERED.index(SLOW_FROM)]) == {old_worker.pid} and pids[-1] == new_worker.pid


def test_map_reduce_that_the_release_began_to_merge_writes_each_key_once(job: Job) -> None:
    """Half of the keys have been merged, and their files are unpublished."""
    job.set_flags("large", "held keys", "crash")
    old_worker, old_client = job.serve("old", "Totals"), job.start("old", FOLDERS)
    assert old_client.wait(WAIT_S) == direct_job.CRASHED, old_client.output
    old_worker.kill()

    job.set_flags()
    job.serve("new", "Totals")
    job.finish("new", FOLDERS)

    job.check_ending()
    assert set(job.check_totals()) == {old_worker.pid}


@pytest.mark.parametrize("server", ["Billing", "Totals"])
@pytest.mark.parametrize(("client_age", "first", "second"), [("old", "new", "old"), ("new", "old", "new")])
def test_client_runs_a_job_on_workers_of_both_releases(
    job: Job, server: str, client_age: str, first: str, second: str
) -> None:
    """A worker of the other release drains in the middle of a split, and one of the client's own does the rest."""
    outputs = OUTPUTS if server == "Billing" else FOLDERS
    job.set_flags("slow rows")
    first_worker, client = job.serve(first, server), job.start(client_age, outputs)
    job.drain_when_slow(first_worker, client)
    job.set_flags()
    second_worker = job.serve(second, server)
    assert client.wait(WAIT_S) == 0, client.output

    job.check_ending()
    pids = job.check_invoices(DELIVERED) if server == "Billing" else job.check_totals()
    assert set(pids) == {first_worker.pid, second_worker.pid}


@pytest.mark.parametrize(("client_age", "worker_age"), [("old", "new"), ("new", "old")])
def test_worker_merges_the_tables_of_a_client_of_the_other_release(job: Job, client_age: str, worker_age: str) -> None:
    job.serve(worker_age, "Totals")
    job.finish(client_age, FOLDERS)
    job.check_ending()
    job.check_totals()
