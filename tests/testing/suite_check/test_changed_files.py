"""A rerun leaves the files as it has found them."""

import sys

from tests.support import forked

COMMITS_TO_THE_LOG = """
import sqlite3
from pathlib import Path

from palm.testing.suite_check.reruns.changed_files import changes_undone

def files():
    return {path.name: path.read_bytes() for path in Path().glob("shop.db*")}

def connect():
    database = sqlite3.connect("shop.db", isolation_level=None)
    database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS orders (id)")
    return database

connect().close()
before = files()
with changes_undone():
    left_open = connect()  # so its commit is only in the log
    left_open.execute("INSERT INTO orders VALUES (1)")
    assert set(files()) == {"shop.db", "shop.db-wal", "shop.db-shm"}
assert files() == before, list(files())
"""


def test_write_ahead_log_of_sqlite_is_restored(tmp_path):
    """Otherwise the next run would see this one's commits. The audit hook is permanent, so it needs its own process."""
    done = forked.run([sys.executable, "-c", COMMITS_TO_THE_LOG], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
