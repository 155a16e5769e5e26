"""One suite for functions that run in worker processes, in every supported language."""

from __future__ import annotations

import json
import logging
import os
import select
import shlex
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from zipfile import ZipFile

import psutil
import pytest

from palm import Client, DeadLettered, FateUnknown, HandlerFailed
from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import Stage
from palm.net.children.connection import LanguageAdapter, Process
from palm.net.children.external import START_TIMEOUT_S, ExternalAdapter, start_worker
from palm.net.children.python import PythonAdapter
from palm.ports.child import ChildConfig, ChildMessages
from palm.wire import worker
from palm.wire.worker_messages import FunctionRequest, OutcomesReady, WorkerReady
from tests.conformance.test_child_processes_real import state_of
from tests.conformance.test_stores_real import replica_set
from tests.languages import features
from tests.languages.conftest import JAVA_COMMAND
from tests.support import forked
from tests.support.cluster import Cluster, Running, cluster, is_alive, palm, wait_gone, wait_until
from tests.support.forking_cluster import children_of, forking_cluster
from tests.support.tools import require

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
ROOT = HERE.parents[1]


class Language(NamedTuple):
    odd: str
    """The `palm run` argument for the server `odd`."""
    kinds: str
    """The `palm run` argument for a server of `kinds`, with a placeholder for its name."""
    file: Path
    process: str
    raised: str
    """The type of exception that the functions raise."""


@pytest.fixture(scope="module", params=["python", "java", "node"])
def language(request: pytest.FixtureRequest) -> Language:
    if request.param == "python":
        return Language(str(HERE / "odd.py"), f"{HERE / 'kinds.py'}:{{}}", HERE / "odd.py", "python", "ValueError")
    if request.param == "java":
        classes = request.getfixturevalue("classes")
        kind = "java.lang.IllegalArgumentException"
        java = f"exec: {shlex.join([*JAVA_COMMAND, '-cp', classes])}"
        return Language(f"{java} Odd", f"{java} Kinds {{}}", HERE / "Odd.java", "java", kind)
    require("node")
    kinds = f"exec: node {shlex.quote(str(HERE / 'kinds.mjs'))} {{}}"
    return Language(str(HERE / "odd.mjs"), kinds, HERE / "odd.mjs", "node", "RangeError")


PYTHON_AND_NODE = pytest.mark.parametrize("language", ["python", "node"], indirect=True, scope="module")
"""Each Java server takes two processes, so test_simulated.py covers Java's server kinds in the simulator."""


class Served(NamedTuple):
    cluster: Cluster
    odd: Running
    others: list[Running]
    """The same program under the name `other`."""


@pytest.fixture(scope="module")
def served(language: Language, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    folder = tmp_path_factory.mktemp("db")
    with forking_cluster() if language.process == "python" else cluster() as made:
        odd = made.start("run", language.odd, "--info", "--db", str(folder / "kept"))
        others = [made.start("run", language.odd, "--info", "--name", "other") for _ in range(2)]
        for running in (odd, *others):
            running.wait_for("serves at")
        yield Served(made, odd, others)


@pytest.fixture(scope="module")
def kinds(served: Served, language: Language) -> None:
    """Start one server of each kind that has special functions."""
    names = ("parts", "fork", "meet", "total")
    started = [served.cluster.start("run", _named(language, name), "--name", name) for name in names]
    for running in started:
        running.wait_for("serves at")


def _named(language: Language, name: str) -> str:
    return language.kinds.format(name.capitalize() if language.process == "python" else name)


@pytest.fixture
def client(served: Served) -> Iterator[Client]:
    with Client(served.cluster.endpoint, timeout=60) as made:
        yield made


def workers(running: Running, language: Language) -> list[psutil.Process]:
    return [child for child in children_of(running.pid) if child.name().startswith(language.process)]


@pytest.mark.representative
def test_function_can_return_one_several_or_no_results(client: Client) -> None:
    assert client.call("odd.echo", "añil".encode()) == "añil".encode()
    assert list(client.map([b"two boats", b"", b"one"], "odd.words", ordered=True)) == [b"two", b"boats", b"one"]


def test_job_is_complete_and_each_call_sees_its_sequence_number(client: Client) -> None:
    messages = [b"%d" % number for number in range(300)]
    assert sorted(client.map(messages, "odd.echo")) == sorted(messages)
    assert sorted(client.map(messages, "odd.number"), key=int) == messages


def test_large_payloads_pass(client: Client) -> None:
    """The payloads exceed the socket buffer in both directions."""
    messages = [bytes([number]) * 3_000_000 for number in range(3)]
    assert list(client.map(messages, "odd.echo", ordered=True)) == messages


def test_exception_reaches_the_caller_with_its_source_location(client: Client, language: Language) -> None:
    with pytest.raises(HandlerFailed, match="no such word: tar") as caught:
        client.call("odd.throws", b"tar")
    lines = language.file.read_text().split("\n")
    line = next(number for number, line in enumerate(lines, 1) if "no such word" in line)
    assert caught.value.kind == language.raised
    assert caught.value.place.endswith(f"{language.file.name}, line {line}")


@pytest.mark.representative
def test_function_can_call_servers_and_the_store(client: Client) -> None:
    """It can also call its own server, which uses another process for that."""
    assert client.call("odd.asks", b"tar") == b"tar HandlerFailed tar 4 a x 1 None 1"


def test_function_can_watch_the_store(client: Client) -> None:
    """The watch starts after a version, and delivers each change once and in order until it goes quiet."""
    assert client.call("odd.watches", b"tar") == b"set a=tar, set a=tar!, set b=, delete a=, drop =, True, a"


@pytest.mark.parametrize("check", features.IN_EVERY_LANGUAGE)
def test_feature(client: Client, check: Callable[[Client], None]) -> None:
    check(client)


def test_functions_can_opt_in_to_concurrent_calls(client: Client, language: Language) -> None:
    """A call that times out is interrupted, and its process keeps serving."""
    if language.process == "python":
        pytest.skip("a Python child process makes one call at a time")
    for check in features.WITH_CONCURRENT_CALLS:
        check(client)
    process = client.call("odd.naps", b"0")
    with pytest.raises(HandlerFailed, match="longer than its timeout of 1 s"):
        client.call("odd.naps", b"60000")
    wait_until(lambda: b"nap interrupted" in client.call("odd._log_query", b""), 60, lambda: "it was not interrupted")
    assert client.call("odd.naps", b"0") == process


def test_crash_of_a_shared_process_dead_letters_only_its_cause(client: Client, language: Language) -> None:
    if language.process != "node":
        pytest.skip("the instance handles crashes, so the language that starts fastest is enough")
    first, error, last = client.map([b"1", b"die", b"2"], "odd.crowd", ordered=True, errors="yield")
    assert (first, type(error), last) == (b"1", DeadLettered, b"2")


def test_log_lines_reach_the_instance_log(client: Client) -> None:
    """Each line names the message that it was logged for."""
    assert list(client.map([b"one", b"two"], "odd.says", ordered=True)) == [b"one", b"two"]
    lines = json.loads(client.call("odd._log_query", b'{"text": "] "}'))[-4:]
    assert [(line["level"], line["sequence"], line["text"].partition("] ")[2]) for line in lines] == [
        ("WARNING", 0, "it says one"),
        ("INFO", 0, "mark said"),
        ("WARNING", 1, "it says two"),
        ("INFO", 1, "mark said"),
    ]


def test_batch_is_one_call_with_an_outcome_per_message(client: Client) -> None:
    job = client.job([b"twice", b"fails", b"none"], "odd.many", ordered=True, errors="yield")
    first, second, error = client.submit(job)
    assert (first, second) == (b"1", b"2") and isinstance(error, HandlerFailed) and error.text == "not many"
    together = {int(result) for result in client.map([b"x"] * 100, "odd.many")}
    assert max(together) in range(2, 9), "the number of messages in the largest batch"


def test_hooks_run_at_startup_and_on_the_leader(client: Client) -> None:
    wait_until(lambda: client.store("odd").get("led") == b"1", 60, lambda: "on_term has not run")


@PYTHON_AND_NODE
@pytest.mark.usefixtures("kinds")
def test_function_can_inspect_its_message_and_environment(client: Client) -> None:
    """It sees the stage, part, attempt, session and data folder, and that its hook has run."""
    job = client.job([b"x"], ["fork.sides", {"left": ["odd.knows"], "right": ["odd.words"]}], session="mine")
    assert sorted(client.submit(job)) == [b"(1, [0], 1, 'mine', 'kept', True)", b"x"]


@PYTHON_AND_NODE
@pytest.mark.usefixtures("kinds")
def test_message_is_scattered_and_gathered(client: Client, language: Language) -> None:
    """Empty, failed and timed-out parts all keep their positions."""
    assert client.call("parts.letters", b"a harbour") == b"a-harbour"
    assert client.call("parts.letters", b"a!b~").decode() == f"a(1 {language.raised})b(3 PartTimedOut)"


@PYTHON_AND_NODE
@pytest.mark.usefixtures("kinds")
def test_route_can_branch_join_and_reduce(client: Client, language: Language) -> None:
    """Order is kept, and a message that cannot be added fails alone."""
    route = ["fork.sides", {"left": ["odd.echo"], "right": ["odd.words"]}, "meet.show", "total.add"]
    assert sorted(client.map([b"two boats", b"tar", b" ", b"a"], route)) == [
        b" +-",
        b"a+a",
        b"two boats+two+boats|tar+tar",
    ]
    messages = [b"%d" % (number + 1_000) for number in range(300)]
    job = client.job([*messages[:200], b"1!", *messages[200:]], "total.add", errors="yield")
    error, result = sorted(client.submit(job), key=lambda one: isinstance(one, bytes))
    assert result == b"|".join(messages)
    assert isinstance(error, HandlerFailed) and (error.kind, error.text) == (language.raised, "it cannot be added")
    features.branch_gets_its_results_before_an_error(client)


def test_retry_and_timeout_options_apply(client: Client) -> None:
    """The timeout kills the process."""
    assert client.call("odd.shaky", b"x") == b"x"
    assert client.call("odd.sleepy", b"10") == b"10"
    with pytest.raises(HandlerFailed, match="longer than its timeout of 0.5 s"):
        client.call("odd.sleepy", b"60000")


def test_only_the_message_that_kills_its_process_is_dead_lettered(client: Client) -> None:
    messages = [b"%d" % number for number in range(60)]
    job = client.job([*messages[:30], b"die", *messages[30:]], "odd.poison", errors="yield")
    results = list(client.submit(job))
    errors = [result for result in results if isinstance(result, Exception)]
    assert sorted(result for result in results if isinstance(result, bytes)) == sorted(messages)
    assert [type(failure) for failure in errors] == [DeadLettered] and "exited with code 7" in str(errors[0])


def test_at_most_once_message_has_unknown_fate_if_its_process_dies(client: Client) -> None:
    """The job's other messages are delivered."""
    job = client.job([b"1", b"die", b"2"], "odd.once", ordered=True, errors="yield")
    first, error, last = list(client.submit(job))
    assert (first, last) == (b"1", b"2") and isinstance(error, FateUnknown)


def test_cpu_bound_function_does_not_block_other_messages(client: Client) -> None:
    """Messages handed to the same process move to another one."""
    quick = [b"0"] * 100
    assert list(client.map(quick, "odd.busy")) == quick
    job = client.job([*quick[:40], b"3600000", *quick], "odd.busy", deadline=3600)
    assert list(islice(client.submit(job), 140)) == [b"0"] * 140
    job.cancel()
    wait_until(lambda: state_of(client, "odd") == "idle", 60, lambda: "the cancelled call was not stopped")


def test_results_are_exact_while_processes_are_killed(served: Served, client: Client, language: Language) -> None:
    """The worker processes are killed twice, and then the whole instance, during one job."""
    instance, _ = served.others
    messages = [b"%d" % number for number in range(1_000)]
    results = []
    for result in client.submit(client.job(messages, "other.echo", window=500)):
        results.append(result)
        if len(results) in (200, 400):
            with suppress(psutil.NoSuchProcess):  # a worker that was killed the first time may be reaped just now
                for process in workers(instance, language):
                    process.send_signal(signal.SIGKILL)
        if len(results) == 600:
            instance.kill()
    assert sorted(results) == sorted(messages)


def test_killed_instance_leaves_no_process(served: Served, client: Client, language: Language) -> None:
    """This holds even while a function is running."""
    killed, instance = served.others
    killed.kill()
    job = client.job([b"3600000"], "other.busy", deadline=3600)
    client.submit(job)
    wait_until(
        lambda: b"busy for long" in client.call("other._log_query", b""), 60, lambda: "the function has not started"
    )
    processes = workers(instance, language)
    instance.kill()
    wait_gone(processes)
    job.cancel()


def test_drain_closes_the_server_and_leaves_no_process(served: Served, client: Client, language: Language) -> None:
    assert client.call("odd.echo", b"x") == b"x"
    processes = workers(served.odd, language)
    assert processes
    for process in processes:  # systemd signals every process of a unit, but only the instance may react
        process.terminate()
    assert client.call("odd.busy", b"200") == b"200" and all(is_alive(process.pid) for process in processes)
    served.odd.interrupt()
    assert served.odd.wait() == 0
    assert "odd is closed" in served.odd.output
    wait_gone(processes)


@pytest.mark.parametrize("language", ["java", "node"], indirect=True, scope="module")
def test_frozen_ordered_sink_does_not_roll_the_store_back(language: Language) -> None:
    """The instance is stopped between its function's read and write, and continues after the job has ended."""
    with cluster() as made, Client(made.endpoint, timeout=120) as client:
        instances = [made.serve(script=language.kinds.format("totals")) for _ in range(2)]
        store = client.store("totals")
        store.put("ready", b"")
        wait_until(lambda: len(replica_set(client, "totals")) == 2, 60, lambda: "the store is not replicated")
        changes = store.watch("paused", after=store.now(), timeout=120)
        results = client.map(range(1, 31), "totals.add", returns=int)
        [frozen] = [one for one in instances if one.pid == int(store.get("paused") or next(changes).value)]
        os.kill(frozen.pid, signal.SIGSTOP)
        assert sorted(results) == list(range(1, 31))
        store.put("resume", b"")
        os.kill(frozen.pid, signal.SIGCONT)
        ends = "StoreRefused", "no longer needed"  # the instance may kill the function before it writes
        wait_until(lambda: any(end in frozen.output for end in ends), 60, lambda: frozen.output)
        assert json.loads(store.get("total") or "") == [30, 465]


def test_examples_answer_a_python_client(classes: str, tmp_path: Path) -> None:
    """`palm run` is given a jar, as Maven packages it, and a JavaScript file."""
    require("node")
    jar = tmp_path / "words.jar"
    with ZipFile(jar, "w") as archive:
        folder, *libraries = classes.split(":")
        class_path = "\n  ".join(Path(library).as_uri() for library in libraries)
        archive.writestr(
            "META-INF/MANIFEST.MF", f"Manifest-Version: 1.0\nMain-Class: Words\nClass-Path: {class_path}\n"
        )
        for file in Path(folder).rglob("*.class"):
            archive.write(file, file.relative_to(folder))
    with cluster() as made:
        made.serve("--name", "java", script=str(jar))
        made.serve("--name", "node", script=str(ROOT / "javascript/examples/words.js"))
        with Client(made.endpoint, timeout=60) as client:
            for name in ("java", "node"):
                assert client.call(f"{name}.count", b"two boats") == b"2"
                assert list(client.map([b"two boats"], f"{name}.split")) == [b"two", b"boats"]


def test_slow_starting_process_eventually_gets_its_work() -> None:
    """Unstarted calls are taken back for other processes, but not endlessly if there are none."""
    with cluster() as made:
        made.serve(script=f"exec: {shlex.join([sys.executable, str(HERE / 'slow.py')])}")
        with Client(made.endpoint, timeout=60) as client:
            assert sorted(client.map([b"1", b"2", b"3"], "slow.echo")) == [b"1", b"2", b"3"]


PYTHON = """
import sys
from palm import RegisteredServer
from palm.net.children.child_main import ChildMain, ChildPipes

class Odd(RegisteredServer):
    def echo(self, message):
        return message

ChildMain(ChildPipes(*map(int, sys.argv[1:]))).serve(Odd)
"""


def test_small_results_are_read_in_bulk(language: Language) -> None:
    """This holds even if they overflow the pipe. Only a large result is read while it is being written."""
    duty = ChildConfig("odd", Peer("odd"), ("echo",), False, 1 << 20, 1 << 20, False)
    adapter: LanguageAdapter
    if language.process == "python":
        adapter = PythonAdapter((duty, logging.WARNING, None))
        connection = adapter.connect()
        # The child kills its process group when the connection closes, so it must not share the test runner's group.
        process: Process = forked.Popen(
            [sys.executable, "-c", PYTHON, *connection.arguments], pass_fds=connection.pass_fds, start_new_session=True
        )
    else:
        command = language.odd.removeprefix("exec: ").split()
        child_process = start_worker(command if len(command) > 1 else ["node", *command], os.environ)
        adapter, process = ExternalAdapter(duty, _answers_nothing, "", child_process), child_process.process
        connection = adapter.connect()
    payloads = [*[b"x" * 20_000] * 60, b"x" * 40_000, *[b"x" * 20_000] * 60]
    header = Header(JobId(Peer("client"), 1, 1), (Stage("odd", "echo"),), 0)
    work = ChildMessages(1, Batch(header, 0, list(range(len(payloads))), payloads))
    with connection.resources, connection.startup_resources:
        assert connection.control_socket is not None
        connection.control_socket.setblocking(True)
        connection.control_socket.sendall(adapter.init_message())
        read, outcomes, notifications = bytearray(), bytearray(), []
        while not notifications or not notifications[-1].is_done:
            is_writing = bool(notifications) and notifications[-1].keep_reading
            if (
                connection.control_socket
                in select.select([connection.control_socket, *[connection.outcomes_reader] * is_writing], [], [])[0]
            ):
                read += connection.control_socket.recv(1 << 16)
            for word in worker.decode_messages(read):
                if isinstance(word, WorkerReady):
                    assert word.uses_shared_memory == (language.process == "java")
                    memory = connection.memory if word.uses_shared_memory else None
                    if memory is None:
                        os.write(connection.permits_writer, worker.GO * len(payloads) + worker.NO_MORE)
                    else:
                        memory.allow(len(payloads))
                    connection.control_socket.sendall(adapter.encode_work("echo", [work], None, 1))
                if isinstance(word, OutcomesReady):
                    notifications.append(word)
            if notifications:
                with suppress(BlockingIOError):
                    while data := os.read(connection.outcomes_reader, 1 << 20):
                        outcomes += data
        process.kill()
        process.wait()
        shared = b"" if memory is None else memory.read_outcomes()
    assert worker.decode_outcomes(outcomes, shared) == payloads
    assert [notification.keep_reading for notification in notifications].count(True) == 1


async def _answers_nothing(_: FunctionRequest) -> bytes:
    raise AssertionError("`echo` asks for nothing")


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("exec:no-such-program", "no-such-program cannot be started: No such file or directory"),
        ("exec:true", "true exited with code 0 before it listed its functions"),
        ("exec:", "'exec:' names no program"),
        ("no-such-file.js", "there is no file 'no-such-file.js'"),
    ],
)
def test_program_that_serves_nothing_is_rejected_with_the_reason(command: str, reason: str) -> None:
    begin = time.monotonic()
    ended = palm("run", command, "--etcd", "127.0.0.1:1")
    took_s = time.monotonic() - begin
    assert ended.returncode == 2 and reason in ended.stderr.decode()
    assert took_s < START_TIMEOUT_S, "the exit of the program went unnoticed"
