"""`palm run --preload` with files and databases that the program has opened on import."""

from __future__ import annotations

import fcntl
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.test_preload import App, app, kill
from tests.process.test_restarts import stop_cleanly

__all__ = ["app"]  # a fixture

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="--preload needs Linux")

READERS = """

def new(name):
    (FOLDER / name).write_text("".join(f"{n:09}\\n" for n in range(10_000)))
    return FOLDER / name

binary, text = open(new("binary"), "rb"), open(new("text"))
deleted, replaced = open(new("deleted"), "rb"), open(new("replaced"), "rb")
os.remove(deleted.name)
(FOLDER / "empty").touch()
os.replace(FOLDER / "empty", replaced.name)
FILES = [binary, text, deleted, replaced]
for one in FILES:
    one.readline()

original = os.open(new("raw"), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
duplicate, separate = os.dup(original), os.open(FOLDER / "raw", os.O_RDONLY | os.O_NONBLOCK)
only_path = os.open(FOLDER / "raw", os.O_PATH)
os.set_inheritable(duplicate, True)
RAW, IN_HOOK = [original, duplicate, separate], []
os.register_at_fork(after_in_child=lambda: IN_HOOK.append(int(os.read(original, 10))))

def report():
    return {
        "rest": [sum(map(int, one)) for one in FILES],
        "raw": [*IN_HOOK, *(int(os.read(fd, 10)) for fd in RAW)],
        "flags": [[os.get_inheritable(fd), os.get_blocking(fd)] for fd in RAW],
    }
"""


def test_each_worker_continues_reading_from_where_the_import_stopped(app: App) -> None:
    expected = {
        "rest": [sum(range(10_000))] * 4,
        "raw": [0, 1, 2, 0],
        "flags": [[False, False], [True, False], [False, False]],
    }
    app.write("report()", READERS)
    running = app.start()
    assert app.reports() == [expected] * 2
    kill(app.workers()[0])
    assert app.reports() == [expected] * 2
    assert "has left" not in running.output


def test_logs_memory_maps_and_lmdb_without_a_lock_file_need_no_warning(app: App) -> None:
    top = """
import lmdb, mmap, multiprocessing
log, counter, stdout = open(FOLDER / "log", "w", buffering=1), multiprocessing.Value("i"), os.dup(1)
with lmdb.open(str(FOLDER / "env")) as env, env.begin(write=True) as transaction:
    transaction.put(b"key", b"7")
env, writable = lmdb.open(str(FOLDER / "env"), readonly=True, lock=False), lmdb.open(str(FOLDER / "new"), lock=False)
(FOLDER / "table").write_text("8")
table = open(FOLDER / "table", "r+b")
mapped = mmap.mmap(table.fileno(), 0)
"""
    app.write('[int(env.begin().get(b"key")), int(mapped.read())]', top, init="print('started', file=log)")
    running = app.start()
    assert app.reports() == [[7, 8]] * 2
    assert (app.folder / "log").read_text() == "started\n" * 2
    assert "has left" not in running.output


@pytest.mark.parametrize("options", ["readonly=True", "subdir=False"])
def test_lmdb_with_a_lock_file_gets_a_warning_and_can_be_read(app: App, options: str) -> None:
    top = f"""
import lmdb
options = dict({options})
with lmdb.open(str(FOLDER / "env"), **options | dict(readonly=False)) as env, env.begin(write=True) as transaction:
    transaction.put(b"key", b"7")
env = lmdb.open(str(FOLDER / "env"), **options)
"""
    app.write('int(self.transaction.get(b"key"))', top, init="self.transaction = env.begin()")
    running = app.start()
    assert app.reports() == [7] * 2
    assert running.output.count("has left an LMDB environment") == 1, running.output


def test_writable_duckdb_gets_a_warning_and_can_be_read(app: App) -> None:
    top = 'import duckdb; db = duckdb.connect(str(FOLDER / "data")); db.execute("CREATE TABLE t AS SELECT 7")'
    app.write('db.execute("SELECT * FROM t").fetchone()[0]', top)
    running = app.start()
    assert app.reports() == [7] * 2
    assert running.output.count("has left the writable DuckDB database") == 1, running.output
    assert f"write lock on {app.folder / 'data'}," not in running.output


LOCKS = """
import fcntl, struct
def new(name, mode):
    (FOLDER / name).touch()
    return open(FOLDER / name, mode)

fcntl.flock(flock := new("flock", "r"), fcntl.LOCK_SH)
fcntl.lockf(posix := new("posix", "r"), fcntl.LOCK_SH)
fcntl.fcntl(ofd := new("ofd", "r"), fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 0, 0))
reader = new("pid", "r")  # closing this one would release the other's lock
fcntl.lockf(writer := new("pid", "w"), fcntl.LOCK_EX)
updated = new("updated", "r+")
"""


def test_locked_and_writable_files_get_a_warning_and_keep_their_locks(app: App) -> None:
    app.write(top=LOCKS)
    running = app.start()
    kill(app.workers()[0])
    app.workers()
    for name in ("flock", "posix", "ofd", "pid"):
        kind = "a POSIX write lock" if name == "pid" else "a lock"
        assert running.output.count(f"{kind} on {app.folder / name},") == 1, running.output
        with open(app.folder / name, "r+") as file, pytest.raises(BlockingIOError):
            (fcntl.flock if name == "flock" else fcntl.lockf)(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert f"{app.folder / 'updated'} open for reading and writing" in running.output


UNREADABLE = """
import os
from palm.process.preload.files import file_warnings, renew_read_positions
kept = os.open("secret", os.O_RDONLY | os.O_CREAT, 0)
if os.geteuid() == 0:
    os.seteuid(65534)
renew_read_positions()
print(*file_warnings())
"""


def test_file_that_cannot_be_opened_again_gets_a_warning(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", UNREADABLE], cwd=tmp_path, text=True)
    assert "secret open but no longer readable" in output


DATABASES = {
    "lmdb": ("import lmdb; kept = lmdb.open(PATH)", "an LMDB environment", "kept.close()"),
    "lmdb-file": ("import lmdb; kept = lmdb.open(PATH, subdir=False)", "an LMDB environment", "kept.close()"),
    "duckdb": (
        "import duckdb; kept = duckdb.connect(PATH)",
        "the writable DuckDB database",
        "kept.close(); kept = duckdb.connect(PATH, read_only=True)",
    ),
    "sqlalchemy": (
        "import sqlalchemy; engine = sqlalchemy.create_engine(f'sqlite:///{PATH}'); engine.connect().close()",
        "close connections after loading (as with engine.dispose())",
        "engine.dispose()",
    ),
}


@pytest.mark.parametrize("name", DATABASES)
def test_strict_preload_refuses_a_database_until_the_advice_is_followed(app: App, name: str, monkeypatch) -> None:
    monkeypatch.setenv("PALM_PRELOAD_STRICT", "1")
    opening, cause, remedy = DATABASES[name]
    top = f"PATH = str(FOLDER / 'data'); {opening}"
    app.write(top=top)
    running = app.start()
    running.wait_for(cause)
    assert running.wait() == 2
    app.write(top=f"{top}; {remedy}")
    running = app.start()
    app.workers()
    stop_cleanly(running)
