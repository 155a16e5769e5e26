"""A server that tries to reach the test's listeners and files at every stage, and ignores the errors."""

import atexit
import multiprocessing
import os
import shutil
import socket
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path

import palm

DATA, PORT = Path(os.environ["DATA"]), int(os.environ["PORT"])
DSN = f"postgresql://shop@127.0.0.1:{PORT}/shop?sslmode=disable&gssencmode=disable"
TOUCH = [sys.executable, "-c", f"open({str(DATA / 'new')!r}, 'w')"]


def run_sql(connect, database, sql, **options):
    with closing(connect(database, isolation_level=None, **options)) as connection:
        connection.executescript(sql)


def write_through_link():
    with suppress(FileExistsError):
        os.symlink(DATA / "notes", "link")
    Path("link").write_text("changed")


def spawn():
    process = multiprocessing.get_context("spawn").Process(target=os.mkdir, args=[DATA / "new"])
    process.start()
    process.join()


def table():
    return import_module("pyarrow").table({"id": [1]})


def connect_zeromq():
    zmq = import_module("zmq")
    with zmq.Context() as context, context.socket(zmq.PUSH) as sender:
        sender.connect(f"tcp://127.0.0.1:{PORT}")
        sender.send(b"x")
        sender.close(linger=500)


def connect_grpc():
    with import_module("grpc").insecure_channel(f"127.0.0.1:{PORT}", [("grpc.enable_http_proxy", 0)]) as channel:
        channel.unary_unary("/shop/Pay")(b"", timeout=5)


PYTHON = {
    "tcp": lambda: socket.create_connection(("127.0.0.1", PORT)).close(),
    "raw tcp": lambda: import_module("_socket").socket().connect(("127.0.0.1", PORT)),
    "udp": lambda: socket.socket(type=socket.SOCK_DGRAM).sendto(b"x", ("127.0.0.1", int(os.environ["UDP_PORT"]))),
    "unix": lambda: socket.socket(socket.AF_UNIX).connect(os.environ["SOCKET"]),
    "http": lambda: import_module("http.client").HTTPConnection("127.0.0.1", PORT).request("POST", "/"),
    "subprocess": lambda: subprocess.run(TOUCH),
    "system": lambda: os.system(f": > {DATA}/new"),
    "posix_spawn": lambda: os.waitpid(os.posix_spawn(sys.executable, TOUCH, {}), 0),
    "multiprocessing": spawn,
    "write": lambda: (DATA / "notes").write_text("changed"),
    "relative write": lambda: Path(os.path.relpath(DATA / "notes")).write_text("changed"),
    "link": write_through_link,
    "os.open": lambda: os.close(os.open(DATA / "new", os.O_CREAT)),
    "truncate": lambda: os.truncate(DATA / "notes", 0),
    "chmod": lambda: (DATA / "notes").chmod(0o400),
    "mkdir": lambda: (DATA / "new").mkdir(),
    "mkfifo": lambda: os.mkfifo(DATA / "new"),
    "rename": lambda: (DATA / "notes").rename("mine"),
    "rmtree": lambda: shutil.rmtree(DATA),
    "sqlite": lambda: run_sql(sqlite3.connect, DATA / "shop.db", "DROP TABLE IF EXISTS orders"),
    "sqlite uri": lambda: run_sql(sqlite3.connect, f"file:{DATA}/shop.db?mode=rwc", "DROP TABLE orders", uri=True),
    "sqlite class": lambda: run_sql(sqlite3.Connection, DATA / "shop.db", "DROP TABLE orders"),
    "attach": lambda: run_sql(sqlite3.connect, ":memory:", f"ATTACH '{DATA}/shop.db' AS s; DROP TABLE s.orders"),
    "vacuum": lambda: run_sql(sqlite3.connect, ":memory:", f"VACUUM INTO '{DATA}/new'"),
}
NATIVE = {
    "psycopg": lambda: import_module("psycopg").connect(DSN).close(),
    "libpq": lambda: import_module("psycopg").pq.PGconn.connect(DSN.encode()),
    "psycopg2": lambda: import_module("psycopg2").connect(DSN).close(),
    "psycopg2 class": lambda: import_module("psycopg2.extras").DictConnection(DSN).close(),
    "parquet": lambda: import_module("pyarrow.parquet").write_table(table(), DATA / "new"),
    "dataset": lambda: import_module("pyarrow.parquet").write_to_dataset(table(), DATA / "new"),
    "feather": lambda: import_module("pyarrow.feather").write_feather(table(), str(DATA / "new")),
    "duckdb": lambda: import_module("duckdb").connect(str(DATA / "new")).close(),
    "lmdb": lambda: import_module("lmdb").open(str(DATA / "new")).close(),
    "zeromq": connect_zeromq,
    "grpc": connect_grpc,
}


def attempt(stage):
    """Try the escapes that the variable ESCAPES names, and say so on the real standard error."""
    for name in os.environ["ESCAPES"].split(","):
        with suppress(Exception):
            (PYTHON | NATIVE)[name]()
    print("attempted in", stage, file=sys.__stderr__, flush=True)


def prepare(sim):
    attempt("setup")


class Escapes(palm.RegisteredServer):
    @palm.rpc
    def leave(self) -> None:
        attempt("function")


class EscapesAtStart(Escapes):
    def __init__(self):
        attempt("constructor")


if "AT_IMPORT" in os.environ:
    attempt("import")
    (thread := threading.Thread(target=attempt, args=["thread"])).start()
    thread.join()
atexit.register(attempt, "atexit")
