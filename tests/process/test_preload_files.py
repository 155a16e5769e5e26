"""`palm run --preload` with files and databases that the program has opened on import."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.test_preload import App, app, kill
from tests.process.test_restarts import stop_cleanly
from tests.support.cluster import START_S, wait_until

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


def test_logs_memory_maps_and_lmdb_without_a_lock_file_are_accepted(app: App) -> None:
    top = """
import lmdb, mmap, multiprocessing
log, counter, stdout = open(FOLDER / "log", "w", buffering=1), multiprocessing.Value("i"), os.dup(1)
with lmdb.open(str(FOLDER / "env")) as env, env.begin(write=True) as transaction:
    transaction.put(b"key", b"7")
env, writable = lmdb.open(str(FOLDER / "env"), readonly=True, lock=False), lmdb.open(str(FOLDER / "new"), lock=False)
appended, handler = open(FOLDER / "appended", "a+", buffering=1), logging.FileHandler(FOLDER / "handled", "w+")
(FOLDER / "table").write_text("8")
table = open(FOLDER / "table", "r+b")
mapped = mmap.mmap(table.fileno(), 0)
"""
    init = "for one in log, appended, handler.stream: one.write('started\\n'); one.flush()"
    app.write('[int(env.begin().get(b"key")), int(mapped.read())]', top, init)
    running = app.start()
    assert app.reports() == [[7, 8]] * 2
    assert {(app.folder / name).read_text() for name in ("log", "appended", "handled")} == {"started\n" * 2}
    assert "has left" not in running.output


READ_ONLY_DUCKDB = """
import duckdb
with duckdb.connect(str(FOLDER / "data")) as db:
    db.execute("CREATE TABLE t AS SELECT * FROM range(500000)")
db = duckdb.connect(str(FOLDER / "data"), read_only=True, config={"threads": 3})
in_memory = duckdb.connect(config={"threads": 2})
in_memory.execute("SELECT 7")

def report():
    threads = "SELECT current_setting('threads')"
    queries = [(db, "SELECT count(DISTINCT range) FROM t"), (db, threads), (in_memory, threads)]
    with db, in_memory:
        return [in_memory.fetchone()[0], *(one.execute(query).fetchone()[0] for one, query in queries)]
"""


def test_read_only_duckdb_keeps_its_threads_and_can_be_closed(app: App) -> None:
    app.write("report()", READ_ONLY_DUCKDB)
    running = app.start()
    assert app.reports() == [[7, 500_000, 3, 2]] * 2
    assert len(app.imports()) == 1 and "has left" not in running.output
    stop_cleanly(running)


SHARED_LOCKS = """
import fcntl, struct
def new(name):
    (FOLDER / name).write_text(name)
    return open(FOLDER / name)

fcntl.flock(flock := new("flock"), fcntl.LOCK_SH)
unlocked = new("posix")  # closing this one would release the other's lock
fcntl.lockf(posix := open(unlocked.name), fcntl.LOCK_SH, 2, 1)
fcntl.fcntl(ofd := new("ofd"), fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 0, 0))
"""


def test_each_worker_has_its_own_shared_locks_and_positions(app: App) -> None:
    app.write("[one.read() for one in (flock, posix, ofd)]", SHARED_LOCKS)
    running = app.start()
    assert app.reports() == [["flock", "posix", "ofd"]] * 2
    kill(*app.imports())
    for name in ("flock", "posix", "ofd"):
        with open(app.folder / name, "r+") as file, pytest.raises(BlockingIOError):
            (fcntl.flock if name == "flock" else fcntl.lockf)(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with open(app.folder / "posix", "r+") as file:
        fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 0, 3)
    assert "has left" not in running.output


UNSAFE_FILES = """
import fcntl, filelock
fcntl.flock(flock := open(FOLDER / "flock", "w"), fcntl.LOCK_EX)
fcntl.lockf(posix := open(FOLDER / "posix", "w"), fcntl.LOCK_EX)
updated = open(FOLDER / "updated", "w+")
lock = filelock.FileLock(FOLDER / "guard")
"""


def test_exclusive_locks_and_updated_files_are_refused_by_name(app: App) -> None:
    app.write(top=UNSAFE_FILES)
    running = app.start()
    assert running.wait() == 2
    for cause in ("a lock on {}/flock,", "a lock on {}/posix,", "{}/updated open for reading", "FileLock on {}/guard"):
        assert cause.format(app.folder) in running.output


UNREADABLE = """
import os
from palm.process.preload.files import KnownFiles, file_hazards
kept = os.open("secret", os.O_RDONLY | os.O_CREAT, 0)
if os.geteuid() == 0:
    os.seteuid(65534)
print(*file_hazards(KnownFiles()))
"""


def test_file_that_cannot_be_opened_again_is_a_hazard(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", UNREADABLE], cwd=tmp_path, text=True)
    assert "secret open but no longer readable" in output


TEMPORARY = """
import atexit, tempfile
implicit, explicit = tempfile.TemporaryDirectory(dir=FOLDER / "tmp"), tempfile.TemporaryDirectory(dir=FOLDER / "tmp")
atexit.register(explicit.cleanup)
certificate = tempfile.NamedTemporaryFile("w+", dir=FOLDER / "tmp")
certificate.write("key")
certificate.seek(0)
atexit.register(certificate.close)
"""


def test_temporary_files_last_as_long_as_the_workers_of_their_template(app: App) -> None:
    (folder := app.folder / "tmp").mkdir()
    app.write("certificate.read()", TEMPORARY)
    running = app.start()
    leaving, first = app.workers()[0], set(folder.iterdir())
    os.kill(leaving, signal.SIGTERM)
    running.wait_for("serves at", 3)
    assert app.reports() == ["key"] * 2
    kill(*app.imports())
    assert len(first) == 3 and set(folder.iterdir()) == first
    assert app.restart() == ""
    wait_until(lambda: not first & set(folder.iterdir()), START_S, lambda: running.output)
    assert len(list(folder.iterdir())) == 3
    stop_cleanly(running)
    assert not list(folder.iterdir())


DATABASES = {
    "lmdb": ("import lmdb; kept = lmdb.open(PATH)", "an LMDB environment", "kept.close()"),
    "lmdb-file": ("import lmdb; kept = lmdb.open(PATH, subdir=False)", "an LMDB environment", "kept.close()"),
    "lmdb-reader": (
        "import lmdb; lmdb.open(PATH).close(); kept = lmdb.open(PATH, readonly=True)",
        "an LMDB environment",
        "kept.close(); kept = lmdb.open(PATH, readonly=True, lock=False)",
    ),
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


@pytest.mark.sample("lmdb-reader", "duckdb", "sqlalchemy")
@pytest.mark.parametrize("name", DATABASES)
def test_database_is_refused_until_the_advice_is_followed(app: App, name: str) -> None:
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
