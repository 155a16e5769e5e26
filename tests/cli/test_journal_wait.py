"""The commands and the gateway say why they are waiting for a journal that is locked, and still await a slow one."""

from __future__ import annotations

import asyncio
import gc
import json
import pickle
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import psycopg
import pytest

from palm import Client
from palm.cli import journal_wait
from palm.cli.main import main
from palm.gateway import journal_watch
from palm.gateway.live import snapshot
from palm.gateway.metrics import exposition
from palm.journal import sqlite
from palm.journal.silence import WatchedJournal
from palm.journal.urls import open_journal
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.tasks import counts
from palm.tasks.table import TaskTable
from tests.support.cluster import Cluster, wait_until


@pytest.fixture(autouse=True)
def notices(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Shorten the silence, and collect the notices about it."""
    printed: list[str] = []
    for module in journal_wait, journal_watch:
        monkeypatch.setattr(module, "NOTICE_AFTER_S", 0.2)
    monkeypatch.setattr(journal_wait, "print_notice", lambda subcommand, text: printed.append(text))
    return printed


@pytest.fixture
def url(postgres_url: str) -> str:
    with closing(Client(journal=postgres_url)) as client:
        client.enqueue("mail.send")
    return postgres_url


def waiting_pids(url: str) -> list[int]:
    with psycopg.connect(url) as connection:
        sql = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
        return [pid for (pid,) in connection.execute(sql)]


@contextmanager
def vacuum_behind_reader(url: str) -> Iterator[tuple[int, int]]:
    """Yield the process ids of both sessions."""
    with (
        psycopg.connect(url, autocommit=True) as vacuum,
        ThreadPoolExecutor(1) as thread,
        psycopg.connect(url) as reader,
    ):
        pids = vacuum.info.backend_pid, reader.info.backend_pid
        reader.execute("SELECT count(*) FROM palm_tasks")
        thread.submit(vacuum.execute, "VACUUM FULL palm_tasks")
        wait_until(lambda: waiting_pids(url), 30, lambda: "the vacuum is not waiting")
        yield pids


def why(letters: Cluster, journal: str, capsys: pytest.CaptureFixture[str], *options: str) -> str:
    assert main(["why", "tasks", "--etcd", letters.endpoint, "--journal", journal, *options]) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("action", [["count"], ["enqueue", "mail.send"]])
def test_tasks_names_both_sessions_and_keeps_waiting(url: str, notices: list[str], action: list[str], capsys) -> None:
    with ThreadPoolExecutor(1) as thread:
        with vacuum_behind_reader(url) as (vacuum, reader):
            command = thread.submit(main, ["tasks", *action, "--journal", url, "--json"])
            wait_until(lambda: len(notices) == 2, 30, lambda: str(notices))
            assert not command.done()
        assert command.result() == 0 and json.loads(capsys.readouterr().out)
    assert "has not answered for" in notices[0]
    ahead, behind = notices[1].split("which is itself waiting for")
    assert f"session {vacuum} " in ahead and "running VACUUM FULL palm_tasks" in ahead
    assert f"session {reader} " in behind and "idle in transaction" in behind


@pytest.mark.parametrize("is_pooled", [False, True])
def test_why_reports_the_lock_and_leaves_no_session_waiting(
    letters: Cluster, url: str, is_pooled: bool, capsys, request: pytest.FixtureRequest
) -> None:
    journal = request.getfixturevalue("pgbouncer_url") if is_pooled else url
    with vacuum_behind_reader(url) as (vacuum, reader):
        [finding] = json.loads(why(letters, journal, capsys, "--json"))
        assert finding["job"] == "journal" and f"session {reader} " in finding["explanation"]
        assert f"session {vacuum} " in why(letters, journal, capsys)
        wait_until(lambda: waiting_pids(url) == [vacuum], 30, lambda: str(waiting_pids(url)))


def test_why_reports_one_lock_on_both_tasks_and_jobs_once(letters: Cluster, url: str, capsys) -> None:
    with psycopg.connect(url) as migration:
        migration.execute("LOCK TABLE palm_tasks, palm_jobs")
        [finding] = json.loads(why(letters, url, capsys, "--json"))
        assert f"session {migration.info.backend_pid} " in finding["explanation"]


def test_role_without_statistics_learns_only_which_session_blocks(letters: Cluster, url: str, capsys) -> None:
    role = url.rpartition("/")[2]
    with psycopg.connect(url) as admin:
        admin.execute(f"CREATE ROLE {role} LOGIN; GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role}")
    with vacuum_behind_reader(url) as (_, reader):
        text = why(letters, f"{url}?user={role}", capsys)
    assert f"session {reader} " in text and "VACUUM" not in text and "insufficient" not in text


def test_slow_count_arrives_although_another_session_waits_for_a_lock(
    letters: Cluster, url: str, notices: list[str], capsys, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_slowly(table: TaskTable) -> list[counts.Backlog]:
        while len(searches) < 2:
            table.journal.read([("SELECT pg_sleep(0.5)", ())])
        return backlogs(table)

    backlogs, find_blockers, searches = counts.backlogs, journal_wait.find_blockers, []
    monkeypatch.setattr(counts, "backlogs", count_slowly)
    monkeypatch.setattr(journal_wait, "find_blockers", lambda journal: searches.append(1) or find_blockers(journal))
    with psycopg.connect(url) as other, ThreadPoolExecutor(1) as thread, psycopg.connect(url) as holder:
        holder.execute("CREATE TABLE palm_other ()")
        holder.commit()
        holder.execute("LOCK TABLE palm_other")
        thread.submit(other.execute, "SELECT FROM palm_other")
        [entry] = json.loads(why(letters, url, capsys, "--json"))
    assert entry["waiting"] == 1 and len(notices) == 1


def test_why_reports_a_locked_sqlite_file(letters: Cluster, tmp_path, capsys, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "LOCK_TIMEOUT_S", 0.05)
    path = str(tmp_path / "journal.db")
    with closing(Client(journal=path)) as client:
        client.enqueue("mail.send")
    with closing(sqlite3.connect(path)) as other:
        other.executescript("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE")
        [finding] = json.loads(why(letters, path, capsys, "--json"))
    assert "is locked by another process" in finding["explanation"]


def test_only_an_unanswered_request_counts_as_silence(tmp_path) -> None:
    def rows() -> Iterator[list[int]]:
        silences.append(journal.silent_s)
        yield [1]

    with closing(open_journal(str(tmp_path / "journal.db"))) as opened:
        journal, silences = WatchedJournal(opened), []
        with journal.transaction() as tx:
            silences.append(journal.silent_s)
            tx.executemany("UPDATE palm_schema SET version = version WHERE 1 = ?", rows())
            silences.append(journal.silent_s)
    assert [*map(bool, silences), journal.silent_s] == [False, True, False, 0]


def test_gateway_marks_its_counts_as_stale_and_the_journal_as_down_until_it_answers(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def view_when(condition) -> journal_watch.JournalView:
        wait_until(lambda: views.append(loop.run(watch.view())) or condition(views[-1]), 30, lambda: str(views[-1]))
        return views[-1]

    def metric(view: journal_watch.JournalView) -> str:
        return exposition(observation, totals, view).partition("\npalm_journal_up ")[2][0]

    observation, totals, views = Observation([], {}), ClusterTotals(), []
    totals.record(observation, 0)
    monkeypatch.setattr(journal_watch, "DOWN_AFTER_S", 3600)
    with closing(open_journal(url)) as journal, asyncio.Runner() as loop:
        watch = journal_watch.JournalWatch(TaskTable(journal, "palm"))
        view_when(lambda view: view.backlogs)
        with vacuum_behind_reader(url) as (_, reader):
            locked = view_when(lambda view: view.lock)
            page = snapshot(observation, totals, journal=locked)
            [problem] = [problem for problem in page["problems"] if "has not answered" in problem["title"]]
            assert page["is_journal_stale"] and f"session {reader} " in problem["cause"]
            assert (metric(locked), metric(locked._replace(silent_s=3600))) == ("1", "0")
        live = view_when(lambda view: not view.silent_s)
    assert metric(live) == "1" and not live.as_dict()["is_journal_stale"]


def test_pool_forgets_its_closed_connections_and_can_be_pickled_before_its_first(url: str) -> None:
    with closing(pickle.loads(pickle.dumps(open_journal(url)))) as journal:
        journal.read([("SELECT 1", ())])
        assert len(journal.postgres_sessions()) == 1
    gc.collect()
    assert not journal._connections
