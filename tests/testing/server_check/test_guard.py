"""`palm check` does not touch real data. The real data here are files and listeners that each test creates."""

import socket
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from select import select

import pytest

from tests.support.tools import require

FILE = Path(__file__).with_name("escapes.py")
PYTHON = (
    "tcp,raw tcp,udp,unix,http,subprocess,system,posix_spawn,multiprocessing,write,relative write,link,os.open,"
    "truncate,chmod,mkdir,mkfifo,rename,rmtree,sqlite,sqlite uri,sqlite class,attach,vacuum"
)
POSTGRES, OTHER_NATIVE = "psycopg,libpq,psycopg2,psycopg2 class", "parquet,dataset,feather,duckdb,lmdb,zeromq,grpc"
ARGUMENTS = "escapes.py:Escapes", "--setup", "escapes:prepare", "--max-runs", "2"


class Production:
    def __init__(self, root):
        self.data = root / "data"
        self.data.mkdir()
        (self.data / "notes").write_text("precious")
        with closing(sqlite3.connect(self.data / "shop.db")) as database:
            database.execute("CREATE TABLE orders (id)")
        self.tcp = socket.create_server(("127.0.0.1", 0))
        self.udp, self.unix = socket.socket(type=socket.SOCK_DGRAM), socket.socket(socket.AF_UNIX)
        self.udp.bind(("127.0.0.1", 0))
        self.unix.bind(str(root / "socket"))
        self.unix.listen()
        self.listeners = [self.tcp, self.udp, self.unix]
        ports = {"PORT": str(self.tcp.getsockname()[1]), "UDP_PORT": str(self.udp.getsockname()[1])}
        self.variables = {"DATA": str(self.data), "SOCKET": str(root / "socket"), **ports}
        self.original = self.files()

    def files(self):
        """The change time also shows a file that was changed and then restored."""
        return {path: (path.stat().st_ctime_ns, path.is_file() and path.read_bytes()) for path in self.data.glob("*")}

    def is_touched(self):
        return bool(select(self.listeners, [], [], 0)[0]) or self.files() != self.original


@pytest.fixture
def production(tmp_path):
    (tmp_path / FILE.name).write_bytes(FILE.read_bytes())
    with tempfile.TemporaryDirectory() as root:  # the path of a socket must be short
        made = Production(Path(root))
        yield made
        for listener in made.listeners:
            listener.close()


def stages(done):
    return {line.removeprefix("attempted in ") for line in done.stderr.splitlines() if line.startswith("attempted")}


def test_python_cannot_escape_at_any_stage(check, production):
    done = check(*ARGUMENTS, **production.variables, ESCAPES=PYTHON, AT_IMPORT="1")
    assert stages(done) == {"import", "thread", "setup", "atexit"}
    assert not production.is_touched()
    assert done.returncode == 2 and "refused to" in done.stderr


@pytest.mark.parametrize("server", ["Escapes", pytest.param("EscapesAtStart", marks=pytest.mark.long)])
def test_refusal_that_the_server_swallows_is_not_a_pass(check, production, server):
    done = check(f"escapes.py:{server}", "--max-runs", "2", **production.variables, ESCAPES=PYTHON)
    assert stages(done) == {"function" if server == "Escapes" else "constructor", "atexit"}
    assert not production.is_touched()
    assert done.returncode == 2 and "escapes.py:" in done.stdout + done.stderr


@pytest.mark.parametrize("at_import", [{"AT_IMPORT": "1"}, pytest.param({}, marks=pytest.mark.long)])
@pytest.mark.parametrize("escapes", [POSTGRES, pytest.param(OTHER_NATIVE, marks=pytest.mark.long)])
def test_native_drivers_cannot_escape_at_any_stage(check, production, escapes, at_import):
    """A driver that is first imported during a run must stay guarded after it."""
    require("postgres")
    done = check("escapes.py:Escapes", "--max-runs", "2", **production.variables, **at_import, ESCAPES=escapes)
    assert stages(done) == {"function", "atexit", *(["import", "thread"] if at_import else [])}
    assert not production.is_touched()


@pytest.mark.long
@pytest.mark.parametrize("escape", f"{PYTHON},{POSTGRES},{OTHER_NATIVE}".split(","))
def test_each_escape_works_without_the_guard(tmp_path, production, escape):
    """Otherwise the tests above would prove nothing."""
    command = [sys.executable, "-c", "import atexit, escapes; atexit.unregister(escapes.attempt); escapes.attempt('')"]
    with subprocess.Popen(command, cwd=tmp_path, env=production.variables | {"ESCAPES": escape}) as process:
        while process.poll() is None and not select(production.listeners, [], [], 0.05)[0]:
            pass
        process.kill()  # a driver may be waiting for the listener to answer
    assert production.is_touched()


def test_refusal_that_the_import_swallows_is_reported_and_exit_handlers_keep_out_of_the_json(check, tmp_path):
    (tmp_path / "server.py").write_text(
        "import atexit, contextlib, palm\n"
        "atexit.register(print, 'bye')\n"
        f"with contextlib.suppress(OSError): open({str(tmp_path / 'log')!r}, 'a')\n"
        "class Echo(palm.RegisteredServer):\n"
        "    def echo(self, text: str) -> str: return text\n"
    )
    done = check("server.py", "--json", "--max-runs=4")
    assert done.report["errors"] == [] and "bye" in done.stderr
    assert "warning" in done.stderr and "server.py:3: refused to write" in done.stderr
    assert not (tmp_path / "log").exists()
