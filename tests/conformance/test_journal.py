"""The same behaviour from the SQLite, PostgreSQL and simulated journals, and the failures of the real ones."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from palm import Client, JournalError
from palm.errors import BadRequest
from palm.journal.pool import MAX_CONNECTIONS
from palm.journal.schema import MIGRATIONS
from palm.journal.urls import open_journal
from palm.ports.journal import Journal
from palm.sim.journal import SimJournal
from palm.sim.kernel import Kernel
from tests.support.etcd import free_ports
from tests.support.proxy import Proxy

NEXT_RELEASE = (*MIGRATIONS, ["ALTER TABLE notes ADD COLUMN size BIGINT", "UPDATE notes SET size = length(text)"])


@pytest.fixture(params=["sqlite", "postgresql"])
def url(request, tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path}/new/j.db" if request.param == "sqlite" else request.getfixturevalue("postgres_url")


@pytest.fixture(params=["sqlite", "postgresql", "simulated"])
def journal(request, tmp_path: Path) -> Iterator[Journal]:
    if request.param == "simulated":
        opened: Journal = SimJournal(Kernel(0))
    else:
        opened = open_journal(request.getfixturevalue("postgres_url") if request.param != "sqlite" else f"{tmp_path}/j")
    with closing(opened):
        create_notes(opened)
        yield opened


def create_notes(journal: Journal) -> None:
    with journal.transaction() as tx:
        tx.execute("CREATE TABLE notes (id BIGINT PRIMARY KEY, text TEXT, data BYTEA, at DOUBLE PRECISION)")


def query(journal: Journal, sql: str) -> list[tuple]:
    with journal.transaction(read_only=True) as tx:
        return tx.execute(sql)


def add(journal: Journal, id: int) -> None:
    with journal.transaction() as tx:
        tx.execute("INSERT INTO notes (id, text) VALUES (?, 'note')", [id])


def in_threads(count: int, work: Callable[[int], None]) -> None:
    threads = [threading.Thread(target=work, args=(index,)) for index in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def test_values_come_back_unchanged(journal: Journal) -> None:
    rows = [(2**62, "it's 100% ünï ? %s", b"\0\xff123", 1798239859.4075549), (-1, "", b"", 0.5), (0, None, None, None)]
    with journal.transaction() as tx:
        tx.executemany("INSERT INTO notes VALUES (?, ?, ?, ?)", rows)
    assert query(journal, "SELECT * FROM notes ORDER BY id") == sorted(rows)


def test_question_marks_and_percent_signs_in_sql_literals_are_not_placeholders(journal: Journal) -> None:
    with journal.transaction() as tx:
        assert tx.execute("INSERT INTO notes (id, text) VALUES (?, '5%? ''?''') RETURNING text", [1]) == [("5%? '?'",)]
        assert tx.execute("SELECT id FROM notes WHERE text LIKE '5%'") == [(1,)]


def test_exception_rolls_back_the_whole_transaction(journal: Journal) -> None:
    with pytest.raises(KeyError), journal.transaction() as tx:
        tx.execute("INSERT INTO notes (id) VALUES (1)")
        raise KeyError
    assert query(journal, "SELECT * FROM notes") == []


def test_transaction_continues_from_a_savepoint_after_a_rejected_value(journal: Journal) -> None:
    with journal.transaction() as tx:
        tx.execute("INSERT INTO notes (id) VALUES (1)")
        for id in (1, 2**70):
            tx.execute("SAVEPOINT attempt")
            with pytest.raises(JournalError, match="rejected a value") as caught:
                tx.execute("INSERT INTO notes (id) VALUES (?)", [id])
            assert caught.value.reason == "data"
            tx.execute("ROLLBACK TO attempt")
    assert query(journal, "SELECT id FROM notes") == [(1,)]


@pytest.mark.parametrize("sql", ["SELECT * FROM missing", "DELETE FROM notes"])
def test_read_only_transaction_refuses_writes_and_invalid_statements(journal: Journal, sql: str) -> None:
    with pytest.raises(JournalError) as caught:
        query(journal, sql)
    assert caught.value.reason == "refused"
    add(journal, 1)


def test_deleting_a_job_deletes_its_rows_and_its_key_is_not_reused(journal: Journal) -> None:
    insert = (
        "INSERT INTO palm_jobs (namespace, name, token, source, route, sinks, owner, state, created_at, updated_at) "
        "VALUES ('', '', '', '', '', '', '', '', 0, 0) RETURNING id"
    )
    with journal.transaction() as tx:
        [(first,)] = tx.execute(insert)
        tx.execute("INSERT INTO palm_sinks VALUES (?, 0, 0)", [first])
        tx.execute("DELETE FROM palm_jobs")
        assert tx.execute("SELECT * FROM palm_sinks") == []
        assert tx.execute(insert)[0][0] > first


# -- real databases ----------------------------------------------------------------------------------------------------


def test_processes_that_open_a_new_journal_at_once_create_it_once(url: str) -> None:
    def use(index: int) -> None:
        with closing(open_journal(url)) as journal:
            versions.extend(query(journal, "SELECT version FROM palm_schema"))

    versions: list[tuple] = []
    in_threads(4, use)
    assert versions == [(len(MIGRATIONS),)] * 4


def test_many_threads_share_a_few_connections(url: str) -> None:
    with closing(open_journal(url)) as journal:
        create_notes(journal)
        in_threads(30, lambda index: add(journal, index))
        assert query(journal, "SELECT count(*) FROM notes") == [(30,)]
        if journal.dialect == "postgresql":
            [(count,)] = query(journal, "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()")
            assert count <= MAX_CONNECTIONS


def test_reader_sees_one_snapshot_and_does_not_block_a_writer(url: str) -> None:
    with closing(open_journal(url)) as journal:
        create_notes(journal)
        with journal.transaction(read_only=True) as tx:
            assert tx.execute("SELECT id FROM notes") == []
            add(journal, 1)
            assert tx.execute("SELECT id FROM notes") == []


def test_later_release_migrates_the_data_and_the_earlier_one_then_refuses_it(url: str) -> None:
    with closing(open_journal(url)) as old:
        create_notes(old)
        add(old, 1)
    for _ in range(2):
        with closing(open_journal(url, NEXT_RELEASE)) as new:
            assert query(new, "SELECT id, size FROM notes") == [(1, 4)]
    with closing(open_journal(url)) as old, pytest.raises(JournalError, match="upgrade PALM") as caught:
        add(old, 2)
    assert caught.value.reason == "newer"


def test_failed_migration_changes_nothing(url: str) -> None:
    with closing(open_journal(url)) as old:
        create_notes(old)
        with closing(open_journal(url, (*NEXT_RELEASE, ["nonsense"]))) as broken, pytest.raises(JournalError):
            add(broken, 1)
        assert query(old, "SELECT version FROM palm_schema") == [(len(MIGRATIONS),)]
    with closing(open_journal(url, NEXT_RELEASE)) as new:
        assert query(new, "SELECT size FROM notes") == []


def test_full_sqlite_file_is_named_and_keeps_earlier_commits(tmp_path: Path) -> None:
    with closing(open_journal(f"{tmp_path}/j.db")) as journal:
        create_notes(journal)
        add(journal, 1)
        with (
            pytest.raises(JournalError, match=r"j\.db cannot be written: the disk is full"),
            journal.transaction() as tx,
        ):
            tx.execute("PRAGMA max_page_count = 1")
            tx.execute("INSERT INTO notes (id, data) VALUES (2, ?)", [bytes(100_000)])
        assert query(journal, "SELECT id FROM notes") == [(1,)]


def test_sqlite_journal_leaves_the_applications_tables_alone(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as shop:
        shop.executescript("CREATE TABLE sales (id); INSERT INTO sales VALUES (7); PRAGMA user_version = 12")
        with closing(open_journal(f"sqlite:///{tmp_path}/shop.db")) as journal:
            assert query(journal, "SELECT * FROM sales, pragma_user_version") == [(7, 12)]


@pytest.mark.parametrize(("name", "text"), [("", "unable to open"), ("text", "not a database"), ("text/j", "exists")])
def test_path_that_cannot_hold_a_journal_is_named(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / "text").write_text("hello" * 100)
    with pytest.raises(JournalError, match=f"{tmp_path}.*{text}"):
        query(open_journal(str(tmp_path / name)), "SELECT 1")


def test_unreachable_postgresql_is_named_without_its_password() -> None:
    pytest.importorskip("psycopg")
    [port] = free_ports(1)
    with pytest.raises(JournalError, match=f"postgresql://me@127.0.0.1:{port}/db is unavailable.*refused") as caught:
        query(open_journal(f"postgresql://me:secret@127.0.0.1:{port}/db"), "SELECT 1")
    assert caught.value.reason == "unavailable" and "secret" not in str(caught.value)


def test_missing_postgresql_database_is_not_mistaken_for_an_outage(postgres_server: str) -> None:
    with pytest.raises(JournalError, match="does not exist") as caught:
        query(open_journal(f"{postgres_server}/missing"), "SELECT 1")
    assert caught.value.reason == "refused"


def test_lost_postgresql_connection_fails_only_an_open_transaction(postgres_url: str) -> None:
    address = postgres_url.split("@")[1].split("/")[0]
    with (
        closing(Proxy(address)) as proxy,
        closing(open_journal(postgres_url.replace(address, proxy.endpoint))) as journal,
    ):
        create_notes(journal)
        proxy.cut()
        add(journal, 1)
        with pytest.raises(JournalError) as caught, journal.transaction() as tx:
            tx.execute("DELETE FROM notes")
            proxy.cut()
        assert caught.value.reason == "unavailable"
        assert query(journal, "SELECT id FROM notes") == [(1,)]


# -- choosing the journal ----------------------------------------------------------------------------------------------


def test_journal_is_the_argument_then_the_variable_then_the_state_directory(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for variable, argument, file in [
        ("", None, "state/palm/journal.sqlite3"),
        ("sqlite:///variable.db", None, "variable.db"),
        ("sqlite:///variable.db", "sqlite:///argument.db", "argument.db"),
        ("", Path("path.db"), "path.db"),
    ]:
        monkeypatch.setenv("PALM_JOURNAL", variable)
        with closing(Client(journal=argument)) as client:
            assert not (tmp_path / file).exists()
            assert client.named_jobs.list() == []
        assert (tmp_path / file).exists()


@pytest.mark.parametrize(
    "url", ["mysql://host/db", "sqlite://shop.db", "sqlite:///", "sqlite:///:memory:", "sqlite:a.db"]
)
def test_unsupported_url_is_refused_at_once(url: str) -> None:
    with pytest.raises(BadRequest, match="use sqlite:///"):
        Client(journal=url)
