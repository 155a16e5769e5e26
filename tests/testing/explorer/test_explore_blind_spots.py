"""A pass means something: real I/O is noticed, and faults reach starts, background threads and the test's next call."""

from __future__ import annotations

import _socket
import email.utils
import os
import platform
import re
import shutil
import socket
import sqlite3
import sys
import threading
from functools import partial
from pathlib import Path

import pytest

from palm import RegisteredServer
from palm.errors import HarnessError
from palm.testing import WeakTestWarning, explore, simulate
from tests.testing.explorer.test_explore import failure_of

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="descriptors are only watched on Linux")


def calling(function):
    class Calls(RegisteredServer):
        def run(self, _: str) -> str:
            return str(function())

    def test(sim):
        sim.serve(Calls, name="calls")
        sim.client().call("calls.run", "a")

    return Calls, test


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening


def assert_is_noticed(function, message):
    server, test = calling(function)
    with pytest.raises(HarnessError, match=message):
        explore(test)()
    with pytest.raises(HarnessError, match=f"inconclusive: .*{message}"), simulate(server, name="calls") as sim:
        sim.real_io.follow_calls()
        sim.client().call("calls.run", "a")


@needs_linux
def test_a_socket_that_bypasses_the_sandbox_is_noticed_even_if_it_is_closed_again(listener):
    def connect():
        raw = _socket.socket()
        raw.connect(listener.getsockname())
        return raw

    assert_is_noticed(lambda: connect().close(), r"blind_spots.py:\d+: .* opened a real connection to 127.0.0.1")


def test_a_socket_that_is_closed_within_one_function_is_noticed(listener):
    def connect():
        raw = _socket.socket()
        raw.connect(listener.getsockname())
        raw.close()

    assert_is_noticed(connect, r"blind_spots.py:\d+: _socket opened a real connection to 127.0.0.1")


@pytest.mark.parametrize(
    ("module", "connect"),
    [
        ("psycopg.pq", lambda pq, dsn: pq.PGconn.connect(dsn.encode()).finish()),
        ("psycopg.pq", lambda pq, dsn: pq.PGconn.connect_start(dsn.encode()).finish()),
        ("psycopg.pq", lambda pq, dsn: pq.PGconn.ping(dsn.encode())),
        ("psycopg2", lambda driver, dsn: driver._connect(dsn).close()),
        ("psycopg2._psycopg", lambda driver, dsn: driver._connect(dsn).close()),
    ],
)
def test_low_level_postgresql_connections_are_refused(module, connect, tmp_path):
    _, test = calling(partial(connect, pytest.importorskip(module), f"host={tmp_path}"))
    assert "`sim.postgres()` returns" in failure_of(test)


@needs_linux
def test_a_connection_that_was_opened_earlier_is_noticed_only_if_a_server_uses_it(listener):
    with socket.create_connection(listener.getsockname()) as earlier, listener.accept()[0] as peer:
        _, test = calling(int)
        explore(budget_s=0.01)(lambda sim: peer.send(b"x") and test(sim) or earlier.recv(1))()
        assert_is_noticed(lambda: earlier.send(b"x") and peer.recv(1), "used a real connection to 127.0.0.1")


def test_an_sqlite_connection_that_was_opened_earlier_is_noticed(tmp_path):
    earlier = sqlite3.connect(tmp_path / "shop.db")
    assert_is_noticed(lambda: earlier.execute("SELECT 1"), "sqlite3 used a connection to .*shop.db")


@needs_linux
def test_a_database_that_is_opened_from_c_is_noticed(tmp_path):
    def write():
        database = sqlite3.Connection(tmp_path / "shop.db")
        database.execute("CREATE TABLE IF NOT EXISTS items (name)")
        return database

    assert_is_noticed(write, "wrote to .*shop.db")


@needs_linux
def test_write_that_was_not_simulated_is_inconclusive_unless_it_is_accepted(tmp_path):
    with open(tmp_path / "out.csv", "wb", buffering=0) as file:
        test = calling(lambda: file.write(b"x"))[1]
        with pytest.raises(HarnessError, match=r'inconclusive.*wrote to .*out.csv.*allow_blind=\["unseen-writes"\]'):
            explore(budget_s=0.01)(test)()
        explore(budget_s=0.01, allow_blind=["unseen-writes"])(test)()


def writing(write):
    def test(sim):
        calling(partial(write, sim.folder))[1](sim)

    return explore(budget_s=0.01)(test)


def test_file_that_c_code_wrote_and_closed_is_inconclusive(tmp_path):
    frame, parquet = pytest.importorskip("pandas").DataFrame({"a": [1]}), pytest.importorskip("pyarrow.parquet")
    table = pytest.importorskip("pyarrow").table(frame)

    def write_and_rename(folder):
        parquet.write_table(table, folder / "new.parquet")
        (folder / "new.parquet").replace(folder / "out.parquet")

    for write in (
        lambda folder: frame.to_parquet(folder / "out.parquet"),
        lambda folder: frame.to_parquet(tmp_path / "out.parquet"),
        lambda folder: frame.to_parquet(tmp_path / "out.parquet"),  # it exists now, and keeps its size
        write_and_rename,
    ):
        with pytest.raises(HarnessError, match=r"inconclusive.*wrote to .*\.parquet"):
            writing(write)()


def test_simulated_writes_do_not_count_as_writes_from_c(tmp_path, capsys):
    (tmp_path / "old").write_text("old")

    def write(folder):
        with open(tmp_path / "old", "ab", buffering=0) as file:
            file.write(b"new")
        os.truncate(tmp_path / "old", 4)
        with open(tmp_path / "old", "r+") as file:
            file.write("ab")
            file.truncate()
        shutil.copy2(tmp_path / "old", folder / "copy")
        (folder / "copy").replace(folder / "moved")
        sqlite3.connect(folder / "shop").execute("CREATE TABLE IF NOT EXISTS items (name)")

    writing(write)()
    assert re.search(r"covered \d+ of", capsys.readouterr().out)


def test_coverage_is_not_full_if_a_real_thread_is_running():
    stop = threading.Event()
    thread = threading.Thread(target=lambda: stop.wait(), name="flusher")
    thread.start()
    try:
        with pytest.warns(WeakTestWarning, match="start the thread 'flusher' in `on_start`"):
            explore(budget_s=0.01)(calling(int)[1])()
    finally:
        stop.set()
        thread.join()


KAFKA_CLIENTS = [
    ("confluent_kafka", "Producer"),
    ("confluent_kafka", "Consumer"),
    ("confluent_kafka", "SerializingProducer"),
    ("confluent_kafka", "DeserializingConsumer"),
    ("confluent_kafka.admin", "AdminClient"),
]
NO_BROKERS = {"group.id": "g", "log_level": 0}


@pytest.mark.parametrize(("module", "name"), KAFKA_CLIENTS)
def test_kafka_clients_are_refused(module, name):
    kafka = pytest.importorskip(module)
    assert "Kafka is not simulated" in failure_of(calling(lambda: getattr(kafka, name)())[1])


@pytest.mark.long
@pytest.mark.parametrize("name", ["KafkaProducer", "KafkaConsumer", "KafkaAdminClient"])
def test_clients_of_kafka_python_are_refused(name):
    kafka = pytest.importorskip("kafka")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        failure = failure_of(calling(lambda: getattr(kafka, name)(bootstrap_servers=address))[1])
    assert "Kafka is not simulated" in failure


@pytest.mark.parametrize(("module", "name"), KAFKA_CLIENTS)
def test_the_test_itself_can_create_a_kafka_client_during_a_simulation(module, name):
    kafka = pytest.importorskip(module)
    real = getattr(kafka, name)
    earlier = real(NO_BROKERS)
    with simulate(calling(int)[0], name="calls"):
        assert isinstance(getattr(kafka, name)(NO_BROKERS), real)
        assert isinstance(earlier, getattr(kafka, name))


def test_questions_about_the_machine_are_answered():
    def ask():
        platform.uname().processor, platform.architecture()  # they start subprocesses
        address = socket.gethostbyname(socket.gethostname())
        return email.utils.make_msgid().partition("@")[2], address, platform.node(), platform.platform()

    with simulate(calling(ask)[0], name="calls") as sim:
        assert sim.client().call("calls.run", "") == b"('calls[0]>', '127.0.0.1', 'calls[0]', 'Linux-simulated')"


class Files(RegisteredServer):
    def on_start(self):
        self.folder, self.waiting = Path(os.environ["FOLDER"]), []

    def put(self, value: str) -> str:
        (self.folder / "value").write_text(value)
        return value

    def put_later(self, value: str) -> str:
        self.waiting.append(value)
        threading.Timer(1, self._flush).start()
        return value

    def count_waiting(self, _: str) -> int:
        return len(self.waiting)

    def _flush(self):
        for value in list(self.waiting):
            (self.folder / value).touch()
        self.waiting = []


def serve(sim, server=Files, **options):
    os.environ["FOLDER"] = str(sim.folder)
    sim.serve(server, name="files", **options)
    return sim.client()


def test_the_exception_of_on_start_is_shown():
    def test(sim):
        sim.serve(Files, name="files")
        sim.client().call("files.put", "a", timeout=1)

    assert re.search(r"files\[0\] failed to start: .*KeyError.*FOLDER", failure_of(test))


def test_a_kill_in_on_start_may_keep_an_instance_from_ever_starting():
    class Migrating(Files):
        def on_start(self):
            super().on_start()
            if not (self.folder / "done").exists():
                (self.folder / "tables").mkdir()
                (self.folder / "done").touch()

    text = failure_of(lambda sim: serve(sim, Migrating).call("files.put", "a"), faults=["kill"])
    assert "was killed while it started" in text and re.search("no longer starts: .*FileExistsError", text)


def test_a_paused_instance_resumes_after_the_next_call():
    def test(sim):
        client = serve(sim, instances=2)
        client.call("files.put", "old")
        client.call("files.put", "new")
        assert (sim.folder / "value").read_text() == "new"

    assert re.search(
        r"(?s)was paused .* `old`.*meanwhile the test made its next call.*:overlap", failure_of(test, faults=["pause"])
    )


def test_a_message_arrives_while_a_background_thread_is_held_up():
    def test(sim):
        client = serve(sim)
        for value in "ab":
            client.call("files.put_later", value)
            sim.run(3)
        assert sorted(path.name for path in sim.folder.iterdir()) == ["a", "b"]

    text = failure_of(test, faults=["delay"])
    assert "in a background thread or task that `a` had started" in text and "while it handled" not in text


@pytest.mark.long
def test_a_call_that_only_observes_held_up_work_is_not_a_failure():
    @explore(budget_s=60, faults=["delay"], pairs=False)
    def test(sim):
        client = serve(sim)
        client.call("files.put_later", "a")
        sim.run(1.1)
        assert client.call("files.count_waiting", "") == b"0"

    test()


def test_a_task_that_ran_twice_is_explained():
    def test(sim):
        serve(sim, instances=2).enqueue("files.put", "a").result()
        assert len(sim.timeline.executions) == 1

    assert "`a` ran twice" in failure_of(test, faults=["duplicate"])


def test_a_thread_that_repeats_a_write_is_explained():
    class Relay(Files):
        def on_start(self):
            super().on_start()
            threading.Timer(1, self._relay).start()

        def _relay(self):
            with open(self.folder / "sent", "a") as sent:
                sent.write("x")

    def test(sim):
        serve(sim, Relay).call("files.put", "a")
        sim.run(2)
        assert (sim.folder / "sent").read_text() == "x"

    assert re.search(r"The background work at .* ran twice", failure_of(test, faults=["kill"]))
