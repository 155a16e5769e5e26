"""Fixtures for real PostgreSQL, PgBouncer, Pgpool-II, Redis and Kafka servers on free loopback ports.

PostgreSQL is slow to start, so all test processes of a run share one server. The first test that needs it starts it,
and it stops when pytest exits. A test is skipped if its server is not installed, except in CI.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from tests.support.etcd import free_ports
from tests.support.tools import KAFKA_JARS, find_program, require

START_S = 120.0

_DATA = "/dev/shm" if os.access("/dev/shm", os.W_OK) and shutil.disk_usage("/dev/shm").free > 4 << 30 else "/tmp"
"""The folder for PostgreSQL's data, of which a run writes up to a gigabyte. Its user may have no access to TMPDIR."""

_PYTEST = psutil.Process(int(os.environ.setdefault("PALM_TEST_MAIN_PID", str(os.getpid()))))
"""pytest's main process, which imports this module before it starts the workers."""

# Runs a server until pytest's main process has exited, however it exits, and then removes the server's folder. By then
# the tests' own PATH is gone, so `rm` is taken from the system's.
_UNTIL_PYTEST_EXITS = """
pytest=$1 signal=$2 folder=$3; shift 3
"$@" & server=$!
tail --pid=$pytest --follow /dev/null
kill -$signal $server; wait; command -p rm -rf "$folder"
"""


@pytest.fixture(scope="session")
def postgres_server() -> str:
    """The URL of the shared PostgreSQL server, without a database name."""
    require("postgres")
    return f"postgresql://palm@127.0.0.1:{_shared('postgres', _start_postgres)}"


@pytest.fixture
def postgres_url(postgres_server: str) -> str:
    """The URL of a new, empty PostgreSQL database."""
    import psycopg

    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(f"{postgres_server}/postgres", autocommit=True) as connection:
        # Since version 15, the default strategy writes the whole template to the log.
        strategy = "STRATEGY FILE_COPY" if connection.info.server_version >= 150_000 else ""
        connection.execute(f"CREATE DATABASE {name} {strategy}")
    return f"{postgres_server}/{name}"


@pytest.fixture
def concurrent_writer(postgres_server: str) -> Iterator[None]:
    """An open transaction in another database. Until it ends, searches read dead index entries too.

    A concurrent test may have one at any time, so a test that counts the rows it reads must use this fixture.
    """
    import psycopg

    with psycopg.connect(f"{postgres_server}/postgres") as other:
        other.execute("SELECT txid_current()")
        yield


@pytest.fixture
def pgbouncer_url(postgres_url: str) -> Iterator[str]:
    """The URL of the database `postgres_url` behind a PgBouncer in transaction mode."""
    with pgbouncer(postgres_url, "pool_mode = transaction") as url:
        yield url


@contextmanager
def pgbouncer(postgres_url: str, *settings: str) -> Iterator[str]:
    """Run a PgBouncer with these lines of configuration, and yield the database's URL behind it."""
    program = require("pgbouncer")
    [port], direct = free_ports(1), urlsplit(postgres_url).port
    folder = Path(tempfile.mkdtemp(prefix="palm-pgbouncer-", dir="/tmp"))
    (folder / "users").write_text('"palm" ""\n')
    (folder / "ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={direct}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
        "unix_socket_dir =\nauth_type = trust\nauth_file = users\n" + "\n".join(settings)
    )
    with _running([*_as_postgres(folder), program, "ini"], folder, "process up"):
        yield postgres_url.replace(f":{direct}/", f":{port}/")


@pytest.fixture
def pgpool_url(postgres_url: str) -> Iterator[str]:
    """The URL of the database `postgres_url` behind Pgpool-II."""
    with pgpool(postgres_url) as url:
        yield url


@contextmanager
def pgpool(postgres_url: str, *settings: str) -> Iterator[str]:
    """Like `pgbouncer`, but for Pgpool-II. The test fails if that starts a failover."""
    program = require("pgpool")
    (port, admin_port), direct = free_ports(2), urlsplit(postgres_url).port
    folder = Path(tempfile.mkdtemp(prefix="palm-pgpool-", dir="/tmp"))
    (folder / "admins").touch()
    (folder / "conf").write_text(
        f"""
        backend_clustering_mode = 'streaming_replication'
        backend_hostname0 = '127.0.0.1'
        backend_port0 = {direct}
        sr_check_user = 'palm'
        listen_addresses = '127.0.0.1'
        port = {port}
        num_init_children = 12
        pool_passwd = ''
        pcp_listen_addresses = ''
        pcp_port = {admin_port}
        pid_file_name = '{folder}/pid'
        logdir = '{folder}'
        socket_dir = '{folder}'
        pcp_socket_dir = '{folder}'
        """
        + "".join(f"{line}\n" for line in settings)
    )
    command = [program, "--dont-detach", "-f", str(folder / "conf"), "-F", str(folder / "admins")]
    with _running(command, folder, "successfully started"):
        try:
            yield postgres_url.replace(f":{direct}/", f":{port}/")
            log = (folder / "log").read_text()
        finally:  # if it were killed, it would leave its shared memory and semaphores behind
            subprocess.run([*command, "--mode=immediate", "stop"], capture_output=True, timeout=START_S)
    assert "degenerat" not in log, log


@pytest.fixture
def replicated_postgres(postgres_server: str) -> Iterator[tuple[int, int]]:
    """The ports of a new PostgreSQL server and of its streaming standby, which `SELECT pg_promote()` promotes."""
    ports, shared = free_ports(2), _shared_folder("postgres")
    primary, standby = (Path(tempfile.mkdtemp(dir=shared)) for _ in ports)
    _run([*_as_postgres(primary), "cp", "-Rp", str(shared / "initial"), "data"], primary)
    with _running(_postgres_command(primary, ports[0]), primary, "ready to accept"):
        source = ["--dbname", f"postgresql://palm@127.0.0.1:{ports[0]}", "--checkpoint=fast", "--no-sync"]
        _run([*_postgres_program("pg_basebackup", standby), *source, "--write-recovery-conf", "-D", "data"], standby)
        with _running(_postgres_command(standby, ports[1]), standby, "ready to accept"):
            yield ports[0], ports[1]


@pytest.fixture
def redis_url(tmp_path: Path) -> Iterator[str]:
    """The URL of an empty Redis server that belongs to this test alone."""
    program = require("redis")
    [port] = free_ports(1)
    folder = Path(tempfile.mkdtemp(prefix="palm-redis-"))
    with _running([program, "--bind", "127.0.0.1", "--port", str(port), "--save", ""], folder, "Ready to accept"):
        yield f"redis://127.0.0.1:{port}"


@pytest.fixture(scope="module")
def kafka_servers() -> Iterator[str]:
    """The address of a Kafka broker. It stops after the module's tests, because it uses CPU time even while idle."""
    from confluent_kafka.admin import AdminClient

    port, controller = free_ports(2)
    settings = {"bootstrap.servers": f"127.0.0.1:{port}", "enable.metrics.push": False, "log_level": 0}
    with kafka_broker(1, port, controller):
        AdminClient(settings | {"reconnect.backoff.max.ms": 200}).list_topics(timeout=START_S)
        yield f"127.0.0.1:{port}"


@contextmanager
def kafka_broker(node: int, port: int, controller: int) -> Iterator[psutil.Process]:
    """Start a broker, and yield its parent process. Node 1 is also the controller, on the port `controller`."""
    java = [require("java")]
    require("kafka")
    java += ["-Xms256m", "-Xmx256m", "-Xmn32m", "-XX:TieredStopAtLevel=1", "-XX:CompileThresholdScaling=10"]
    java += ["-XX:+UseSerialGC", "-XX:-UsePerfData", "-XX:MetaspaceSize=128m"]
    # Nothing is logged, and this spares the loading of 400 classes.
    java += ["-Dlog4j2.loggerContextFactory=org.apache.logging.log4j.simple.SimpleLoggerContextFactory"]
    java += ["-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote", "-cp", f"{KAFKA_JARS}/*"]
    roles, listeners = "broker", f"PLAINTEXT://127.0.0.1:{port}"
    if node == 1:
        roles, listeners = "broker,controller", f"{listeners},CONTROLLER://127.0.0.1:{controller}"
    folder = Path(tempfile.mkdtemp(prefix="palm-kafka-"))
    (folder / "kafka.properties").write_text(
        f"""
        process.roles={roles}
        node.id={node}
        controller.quorum.voters=1@127.0.0.1:{controller}
        controller.listener.names=CONTROLLER
        listeners={listeners}
        log.dirs={folder}/data
        transaction.state.log.replication.factor=1
        transaction.state.log.min.isr=1
        transaction.state.log.num.partitions=1
        offsets.topic.replication.factor=1
        offsets.topic.num.partitions=1
        group.initial.rebalance.delay.ms=0
        log.cleaner.dedupe.buffer.size=4194304
        num.io.threads=2
        num.network.threads=1
        background.threads=2
        metric.reporters=
        metadata.max.idle.interval.ms=0
        """
    )
    # This is what `kafka-storage format` writes, which would need another JVM.
    (folder / "data").mkdir()
    (folder / "data/meta.properties").write_text(f"version=1\nnode.id={node}\ncluster.id=cGFsbS10ZXN0LWJyb2tlcg\n")
    with _running([*java, "kafka.Kafka", "kafka.properties"], folder, ready_line="") as watchdog:
        yield psutil.Process(watchdog.pid)


def _start_postgres(folder: Path) -> int:
    _spawn(["true"], folder, "0")  # removes the folder if the run ends before there is a server
    options = ["--username=palm", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"]
    _run([*_postgres_program("initdb", folder), *options, "initial"], folder)
    _run([*_as_postgres(folder), "cp", "-Rp", "initial", "data"], folder)  # a copy is much cheaper than another initdb
    [port] = free_ports(1)
    _spawn(_postgres_command(folder, port), folder, "QUIT")
    _wait_for(folder, "ready to accept connections")
    return port


def _postgres_command(folder: Path, port: int) -> list[str]:
    settings = ["listen_addresses=127.0.0.1", f"port={port}", "unix_socket_directories=", "max_connections=200"]
    settings += ["fsync=off", "full_page_writes=off", "autovacuum=off", "jit=off", "bgwriter_lru_maxpages=0"]
    settings += ["shared_buffers=16MB", "dynamic_shared_memory_type=mmap"]  # a killed server would litter /dev/shm
    return [*_postgres_program("postgres", folder), "-D", "data", *(f"--{one}" for one in settings)]


def _postgres_program(name: str, folder: Path) -> list[str]:
    program = str(Path(find_program("initdb")).resolve().with_name(name))
    return [*_as_postgres(folder), program]


def _as_postgres(folder: Path) -> list[str]:
    """Return the prefix of a command that refuses to run as root, and give the folder to the user who runs it."""
    if os.geteuid() != 0:
        return []
    shutil.chown(folder, "postgres")
    return ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]


@contextmanager
def _running(command: list[str], folder: Path, ready_line: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server for the duration of the block, and then remove its folder."""
    watchdog = _spawn(command, folder, "KILL")
    try:
        _wait_for(folder, ready_line)
        yield watchdog
    finally:
        os.killpg(watchdog.pid, 9)  # PostgreSQL's other processes exit when they notice
        watchdog.wait()
        shutil.rmtree(folder, ignore_errors=True)


def _shared(name: str, start: Callable[[Path], int]) -> int:
    """Return the port of this run's server called `name`, starting the server if no other test process has."""
    folder = _shared_folder(name)
    folder.mkdir(exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "port").exists():
            (folder / "port").write_text(str(start(folder)))
        return int((folder / "port").read_text())


def _shared_folder(name: str) -> Path:
    return Path(_DATA, f"palm-{name}-{_PYTEST.pid}-{_PYTEST.create_time():.0f}")


def _run(command: list[str], folder: Path) -> None:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=START_S)
    assert done.returncode == 0, done.stdout + done.stderr


def _spawn(command: list[str], folder: Path, stop_signal: str) -> subprocess.Popen[bytes]:
    watchdog = ["sh", "-c", _UNTIL_PYTEST_EXITS, "sh", str(_PYTEST.pid), stop_signal, str(folder), *command]
    with open(folder / "log", "ab") as log:
        return subprocess.Popen(
            watchdog, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


def _wait_for(folder: Path, line: str) -> None:
    end = time.monotonic() + START_S
    while line not in (log := (folder / "log").read_text(errors="replace")):
        assert time.monotonic() < end, f"the server did not start: {log[-2000:]}"
        time.sleep(0.02)
