"""On SQLite with the WAL-reset bug, the journal checkpoints only while no other connection can commit."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

import pytest

from palm.journal import sqlite_checkpoints
from palm.journal.pool import PooledJournal
from palm.journal.sqlite import SqliteDatabase


def test_log_stays_small_and_every_checkpoint_holds_the_write_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite_checkpoints, "IS_NEEDED", True)
    monkeypatch.setattr(sqlite_checkpoints, "MAX_LOG_BYTES", 1 << 20)
    path, could_write, sizes = tmp_path / "journal.db", [], []

    def try_to_write(sql: str) -> None:
        if "wal_checkpoint" in sql:
            could_write.append(False)
            with closing(sqlite3.connect(path, timeout=0)) as other, suppress(sqlite3.OperationalError):
                other.execute("BEGIN IMMEDIATE")
                could_write[-1] = True

    def connect() -> sqlite3.Connection:
        raw = sqlite3.connect(path, isolation_level=None)
        raw.set_trace_callback(try_to_write)
        return raw

    database = SqliteDatabase(str(path), connect)
    with closing(PooledJournal(database)) as one, closing(PooledJournal(database)) as other:
        for journal in (one, other) * 20:
            with journal.transaction() as tx:
                assert tx.execute("PRAGMA wal_autocheckpoint") == [(0,)]
                tx.execute("CREATE TABLE IF NOT EXISTS blobs (data BYTEA)")
                tx.execute("INSERT INTO blobs VALUES (?)", [bytes(200_000)])
            sizes.append(Path(f"{path}-wal").stat().st_size)
    assert 5 < len(could_write) < 10 and not any(could_write)
    assert max(sizes) < 1_300_000
    assert not Path(f"{path}-wal").exists(), "a connection is still open"
    with closing(sqlite3.connect(path)) as raw:
        assert raw.execute("SELECT count(*) FROM blobs").fetchall() == [(40,)]
