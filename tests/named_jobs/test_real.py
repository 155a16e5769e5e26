"""Named jobs on real processes and databases give the result of a serial computation, whatever is killed."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from palm import NamedJobs
from palm.journal.urls import open_journal
from tests.support.cluster import START_S, Cluster, Running, cluster, wait_until
from tests.support.proxy import Proxy

SCRIPT = str(Path(__file__).parents[1] / "support/named_job.py")
COUNT = 1000


class Job:
    """Starts and observes the job of `tests/support/named_job.py`."""

    def __init__(self, made: Cluster, url: str, folder: Path) -> None:
        self.cluster = made
        self._limit = folder / "limit"
        self.allow(0)
        self.journal = open_journal(url)
        self._url = url
        self._jobs = NamedJobs(self.journal)
        with self.journal.transaction() as tx:
            tx.execute("CREATE TABLE squares (line TEXT)")

    def start(self, url: str = "", max_file_bytes: int = resource.RLIM_INFINITY) -> Running:
        running = self.cluster.start(url or self._url, str(COUNT), str(self._limit), str(max_file_bytes), script=SCRIPT)
        running.wait_for("started")
        return running

    def advance_to(self, delivered: int) -> None:
        """Return when about this many messages are delivered, while the following hundred are still to run."""
        self.allow(delivered + 100)
        wait_until(
            lambda: any(job.ledger.delivered >= delivered for job in self._jobs.list()),
            START_S,
            lambda: str(self._jobs.list()),
        )

    def allow(self, count: int) -> None:
        self._limit.write_text(str(count))

    def finish(self, running: Running) -> None:
        self.allow(COUNT)
        assert running.wait() == 0, running.output
        job, outcomes = self._jobs.info("squares"), list(self._jobs.outcomes("squares", returns=str))
        expected = [f"{n * n} {job.prefix}{n}" for n in range(COUNT) if n % 100 != 7]
        assert (job.state, tuple(job.ledger)) == ("finished", (COUNT, len(expected), COUNT - len(expected), 0, 0, 0))
        assert [one.payload for one in outcomes] == list(range(COUNT))
        assert [line for one in outcomes for line in one.results] == expected
        with self.journal.transaction(read_only=True) as tx:
            assert sorted(line for (line,) in tx.execute("SELECT line FROM squares")) == sorted(expected)


@pytest.fixture(scope="module")
def serving() -> Iterator[Cluster]:
    with cluster() as made:
        made.serve(script=f"{SCRIPT}:Numbers")
        yield made


@pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgresql", marks=pytest.mark.long)])
def test_kill_of_each_process_in_turn_and_two_clients_at_once(kind: str, tmp_path: Path, request) -> None:
    url = f"sqlite:///{tmp_path}/journal.db" if kind == "sqlite" else request.getfixturevalue("postgres_url")
    with cluster() as made, closing((job := Job(made, url, tmp_path)).journal):
        server, client = made.serve(script=f"{SCRIPT}:Numbers"), job.start()
        job.advance_to(100)
        client.kill()
        client = job.start()
        job.advance_to(250)
        server.kill()
        made.serve(script=f"{SCRIPT}:Numbers")
        job.advance_to(400)
        assert made.registry is not None
        made.registry.kill()
        made.start_registry()
        job.advance_to(550)
        second = job.start()
        job.advance_to(700)
        assert client.wait() == 1 and "JobTakenOver: another process has taken over the job 'squares'" in client.output
        job.finish(second)


def test_full_disk_is_named_and_loses_nothing(serving: Cluster, tmp_path: Path) -> None:
    """A limit on the size of files makes writes fail as a full disk does."""
    with closing((job := Job(serving, f"sqlite:///{tmp_path}/journal.db", tmp_path)).journal):
        job.allow(COUNT)
        client = job.start(max_file_bytes=(tmp_path / "journal.db-wal").stat().st_size + 200_000)
        assert client.wait() == 1
        assert (
            f"JournalError: the journal sqlite:///{tmp_path}/journal.db" in client.output
            and "disk full" in client.output
        )
        job.finish(job.start())


def test_job_outlasts_broken_connections_to_postgresql(serving: Cluster, postgres_url: str, tmp_path: Path) -> None:
    address = postgres_url.split("@")[1].split("/")[0]
    with closing((job := Job(serving, postgres_url, tmp_path)).journal), closing(Proxy(address)) as proxy:
        client = job.start(postgres_url.replace(address, proxy.endpoint))
        job.advance_to(100)
        proxy.cut(refuse=True)
        client.wait_for("is unavailable")
        proxy.resume()
        for delivered in (300, 500, 700):
            job.advance_to(delivered)
            proxy.cut()
        job.finish(client)


def test_interrupted_job_is_marked_as_stopped(serving: Cluster, tmp_path: Path) -> None:
    with closing((job := Job(serving, f"sqlite:///{tmp_path}/journal.db", tmp_path)).journal):
        client = job.start()
        job.advance_to(100)
        client.interrupt()
        assert client.wait() != 0 and client.output.endswith("KeyboardInterrupt\n")
        assert [(one.state, one.error) for one in NamedJobs(job.journal).list()] == [("stopped", "interrupted")]
