"""One table of behaviours for the servers and clients of every language. Python's are the reference."""

from __future__ import annotations

import json
import shlex
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from functools import cache, partial
from itertools import product
from typing import Any, NamedTuple
from urllib.request import urlopen
from uuid import uuid4

import pytest

from palm import BadRequest, Client, HandlerFailed, PalmError
from palm.journal.urls import open_journal
from palm.process.in_simulator import simulated
from palm.tasks.table import TaskTable
from palm.testing import simulate
from tests.gateway.conftest import gateway
from tests.languages.conftest import HERE, JAVA_COMMAND
from tests.languages.table import Back, Table
from tests.support.cluster import Cluster, cluster
from tests.support.examples import sampled
from tests.support.tools import require

LANGUAGES = ("python", "java", "node")


class Error(NamedTuple):
    name: str
    definite: bool
    cause: str | None = None
    retry_after: float | None = None
    text: str = ""
    """A part of the error's message."""


class Row(NamedTuple):
    function: str
    payload: str
    outcome: str | Error
    calls: int = 1
    min_s: float = 0.0
    """The least time that the calls take together."""


failed = partial(Error, "HandlerFailed")
TABLE = [
    Row("raises", "no such word", failed(True, text="no such word")),
    Row("unprintable", "", failed(True, text="() failed>")),
    Row("missing", "", Error("NoSuchFunction", True)),
    Row("number", "{", Error("MessageFailed", True, text="cannot read its payload")),
    Row("calls", "back.hangs", failed(False, "WaitTimeout")),
    Row("calls", "back.missing", failed(False, "NoSuchFunction")),
    Row("calls", "back.raises", failed(True, text="its own error")),
    Row("calls", "back.overloaded", failed(False, "Overloaded", 2.5)),
    Row("wraps", "back.hangs", failed(False, text="outer")),
    Row("wraps", "back.raises", failed(True, text="outer")),
    Row("gathers", "back.overloaded", failed(False, "Overloaded", 2.5)),
    Row("waits", "0", "2"),  # the backoff is an hour
    Row("waits", "300", "2", min_s=0.3),
    Row("waits", "-1", failed(False, "BadRequest", text="delay")),
    Row("resumes", "3", "-1"),  # a call has no progress
    Row("insists", "", failed(False, text="the function asked to be retried (2 tries)")),
    Row("unretried", "busy", failed(True, text="busy, but it has no retries")),
    Row("capped", "", "21"),  # without max_backoff, the delays add up to minutes
    Row("limited", "x", "x", calls=5, min_s=0.3),
]

Perform = Callable[..., Any]
"""Takes an action, a route or task id, and options. Returns a JSON value or an `Error`."""


def check(outcome: Any, expected: Any, context: object = None) -> None:
    if isinstance(expected, Error) and isinstance(outcome, Error) and expected.text in outcome.text:
        outcome = outcome._replace(text=expected.text)
    assert outcome == expected, context


def check_table(perform: Perform, server: str, now: Callable[[], float]) -> None:
    for row in TABLE:
        started_at = now()
        for _ in range(row.calls):
            check(perform("call", f"{server}.{row.function}", payload=row.payload), row.outcome, row)
        assert now() - started_at >= row.min_s, row
    for function in ("nests", "overlaps"):  # cancelling a call cancels its nested call, but not a later cleanup call
        key = uuid4().hex
        assert perform("abandon", f"{server}.{function}", payload=key) is True
        for event in (f"{key} cancelled", f"{key} cleaned"):
            check(perform("call", "back.awaits", payload=event), event, function)


def check_checkpoint(perform: Perform, server: str, rows: int) -> None:
    """The function sets its progress for each row, fails once, and returns the checkpoint of its second try."""
    id = perform("enqueue", f"{server}.resumes", payload=str(rows))
    assert (perform("result", id), perform("progress", id)) == (str(rows), f"ñ {rows}")
    # This one increments a counter for each row, and fails between an increment and its checkpoint.
    assert perform("result", perform("enqueue", f"{server}.tallies", payload="8")) == "8"


def in_python(client: Client, action: str, name: str, payload: str = "", timeout: int = 60, **options: Any) -> Any:
    try:
        if action == "call":
            return client.call(name, payload, returns=str)
        if action == "abandon":
            with closing(client.stream(name, payload)):
                return bool(client.call("back.awaits", f"{payload} started"))
        if action == "enqueue":
            options |= {"at": datetime.fromtimestamp(options["at"], UTC)} if "at" in options else {}
            options |= {"trace": bytes.fromhex(options["trace"])} if "trace" in options else {}
            return client.enqueue(name.split(","), payload, **options).id
        task = client.task(name)
        if action in ("progress", "limit", "stage"):
            return getattr(task.info(), action)
        if action == "info":
            info = task.info()
            kept_s = info.expires_at and round(info.expires_at - info.finished_at)
            error = info.error and type(info.error).__name__
            return [info.route, info.priority, info.key, info.attempts, info.due_at, kept_s, error]
        if action.startswith("result"):
            return getattr(task, action)(timeout, returns=str)
        return task.state if action == "state" else getattr(task, action)(**options)
    except PalmError as error:
        details = (getattr(error, name, None) for name in ("cause", "retry_after"))
        name = "BadRequest" if isinstance(error, BadRequest) else type(error).__name__  # others lack its subclasses
        return Error(name, error.definite, *details, str(error))


def command_of(request: pytest.FixtureRequest, language: str) -> list[str]:
    if language == "java":
        return [*JAVA_COMMAND, "-cp", request.getfixturevalue("classes"), "Table"]
    return [require("node"), str(HERE / "table.mjs")]


class Deployment(NamedTuple):
    cluster: Cluster
    journal: str
    urls: list[str]
    """The gateways. The first refuses connections, so that every client must fail over."""
    serve: Callable[[str, str], object]
    """Starts a server with a name and a script, unless it is running."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    journal = f"sqlite:///{tmp_path_factory.mktemp('journal')}/tasks.db"
    with cluster() as made, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        made.serve("--name", "back", "--journal", journal, script=f"{HERE / 'table.py'}:Back")
        url = gateway(made, "--journal", journal, "--forward-header", "user").url
        serve = cache(lambda name, script: made.serve("--name", name, "--journal", journal, script=script))
        yield Deployment(made, journal, [f"http://127.0.0.1:{closed.getsockname()[1]}/", url], serve)


@pytest.fixture(params=LANGUAGES)
def server(request: pytest.FixtureRequest, deployment: Deployment) -> str:
    name = request.param
    deployment.serve(
        name, f"{HERE / 'table.py'}:Table" if name == "python" else f"exec: {shlex.join(command_of(request, name))}"
    )
    return name


@pytest.fixture(scope="module", params=LANGUAGES)
def perform(request: pytest.FixtureRequest, deployment: Deployment) -> Iterator[Perform]:
    if request.param == "python":
        with Client(deployment.cluster.endpoint, timeout=60, journal=deployment.journal) as client:
            yield partial(in_python, client)
        return
    command = [*command_of(request, request.param), *deployment.urls]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:

        def in_program(action: str, name: str, **options: Any) -> Any:
            process.stdin.write(json.dumps([action, name, options]).encode() + b"\n")
            process.stdin.flush()
            outcome = json.loads(process.stdout.readline())
            return outcome[0] if len(outcome) == 1 else Error(*outcome)

        yield in_program


# The simulated tests come first, because a simulation would notice the open journal of a real client.
@pytest.mark.sample("python", "node")
@pytest.mark.parametrize("language", LANGUAGES)
def test_table_holds_in_the_simulator(request: pytest.FixtureRequest, language: str) -> None:
    with simulate(Table if language == "python" else simulated(command_of(request, language)), name="table") as sim:
        sim.serve(Back, name="back")
        check_table(partial(in_python, sim.client(timeout=60)), "table", lambda: sim.now)
        check_checkpoint(partial(in_python, sim.client(timeout=60)), "table", 20)


@pytest.mark.parametrize("language", sampled(LANGUAGES, in_ci=["python", "node"]))
def test_function_that_is_not_cancellable_waits_in_the_simulator(request: pytest.FixtureRequest, language: str) -> None:
    with simulate(Table if language == "python" else simulated(command_of(request, language)), name="table") as sim:
        sim.serve(Back, name="back")
        client = sim.client(timeout=60)
        assert in_python(client, "abandon", "table.protects", "key")
        assert client.call("back.awaits", "key whole")


EACH_LANGUAGE_ONCE = [("python", "java"), ("java", "node"), ("node", "python")]
CLIENTS_AND_SERVERS = pytest.mark.parametrize(
    ("perform", "server"),
    sampled(product(LANGUAGES, LANGUAGES), in_ci=EACH_LANGUAGE_ONCE),
    indirect=True,
    scope="module",
)
"""In CI, each language is the client once and the server once."""


@CLIENTS_AND_SERVERS
def test_every_client_sees_the_table_at_every_server(perform: Perform, server: str) -> None:
    check_table(perform, server, time.monotonic)


def test_nested_function_that_has_seen_a_request_gives_no_result(deployment: Deployment, server: str) -> None:
    key = uuid4().hex
    with Client(deployment.cluster.endpoint, timeout=60) as client:
        with closing(client.stream("back.relays", f"{server}.polls {key}")):
            client.call("back.awaits", f"{key} started")
        assert client.call("back.awaits", f"{key} stopped")


def test_cancellable_function_is_interrupted_instead_of_waiting(deployment: Deployment, server: str) -> None:
    """The function reports whether its own wait ended, rather than the nested function."""
    key = uuid4().hex
    with Client(deployment.cluster.endpoint, timeout=60) as client:
        assert in_python(client, "abandon", f"{server}.agrees", key)
        assert client.call("back.awaits", f"{key} true")


@pytest.mark.long
def test_function_that_is_not_cancellable_waits_and_tells_no_call(deployment: Deployment, server: str) -> None:
    key = uuid4().hex
    with Client(deployment.cluster.endpoint, timeout=60) as client:
        assert in_python(client, "abandon", f"{server}.protects", key)
        assert client.call("back.awaits", f"{key} whole")


def test_traceback_includes_the_causes_of_an_error(deployment: Deployment, server: str) -> None:
    with Client(deployment.cluster.endpoint, timeout=60) as client, pytest.raises(HandlerFailed) as caught:
        client.call(f"{server}.wraps", "back.raises")
    assert all(text in caught.value.remote_traceback for text in ("outer", "inner", "its own error"))


@pytest.mark.parametrize("server", ["node"], indirect=True)
def test_javascript_reports_any_thrown_value_and_a_broken_retry_on(deployment: Deployment, server: str) -> None:
    with Client(deployment.cluster.endpoint, timeout=60) as client:
        check(in_python(client, "call", "node.throwsObject"), failed(True, text="{ status: 503 }"))
        check(in_python(client, "call", "node.misjudges"), failed(True, text="no response (not retried, because"))


def test_server_supports_what_the_manual_says(deployment: Deployment, server: str) -> None:
    """Checks the rows in which the languages differ, and those that no other test shows."""
    gateway_url = deployment.urls[1]
    with Client(deployment.cluster.endpoint, timeout=60, journal=deployment.journal) as client:
        call = partial(in_python, client, "call")
        run = client.run(f"numbers-{server}", range(3), f"{server}.number", returns=int)
        timed_out = call(f"{server}.stalls").text
        with urlopen(f"{gateway_url.rstrip('/')}/openapi.json") as response:
            operation = json.load(response)["paths"][f"/call/{server}.number"]
        observed = {
            "running tasks and the messages of named jobs": [one.results for one in run.outcomes()] == [[0], [1], [2]],
            "retrying a call that exceeds its `timeout`": "2 tries" in timed_out,
            "payloads checked against declared types": isinstance(call(f"{server}.number", "[]"), Error),
            "types in the gateway's OpenAPI document": '"integer"' in json.dumps(operation["post"]["requestBody"]),
            "enqueueing from a function": client.task(call(f"{server}.enqueues", gateway_url)).result() == b"nested",
        }
    manual = (HERE.parents[1] / "docs/languages.md").read_text()
    rows = {cells[0]: cells[1:] for cells in (line.strip("| ").split(" | ") for line in manual.splitlines())}
    assert observed == {row: rows[row][LANGUAGES.index(server)] != "no" for row in observed}
    assert "longer than its timeout" in timed_out
    assert ("@palm.function" in timed_out) == (server == "python")


def test_stream_has_every_result_that_precedes_an_error(deployment: Deployment, server: str) -> None:
    received = []
    with Client(deployment.cluster.endpoint, timeout=60) as client, pytest.raises(HandlerFailed, match="no more"):
        for result in client.stream(f"{server}.breaks", 100_000):
            received.append(len(result))
    assert received == [1, 100_000, 1]


@CLIENTS_AND_SERVERS
def test_failed_task_has_the_error_of_a_call(perform: Perform, server: str) -> None:
    id = perform("enqueue", f"{server}.calls", payload="back.overloaded")
    check(perform("result", id), failed(False, "Overloaded", 2.5))
    check(perform("result", perform("enqueue", f"{server}.waits", payload="0")), "2")


@CLIENTS_AND_SERVERS
def test_retry_starts_with_the_last_progress_of_a_tight_loop(perform: Perform, server: str) -> None:
    check_checkpoint(perform, server, 10_000)


def test_every_client_resumes_a_task_unless_that_is_unsafe(perform: Perform, deployment: Deployment) -> None:
    """The first stage counts its runs, and the second fails twice with that count."""
    id = uuid4().hex
    steps = [
        ("enqueue", "back.counts,back.fails_twice", {"id": id, "payload": f"k{id}"}, id),
        ("result", id, {}, failed(False, text=f"k{id} 1")),
        ("stage", id, {}, "back.fails_twice"),
        ("replay", id, {"resume": False}, None),
        ("result", id, {}, failed(False, text=f"k{id} 2")),
        ("state", f"{id}/refund", {}, "waiting"),
        ("replay", id, {}, Error("BadRequest", True, text="`palm tasks replay --no-safe ")),
        ("replay", id, {"safe": False}, None),
        ("result", id, {}, f"k{id} 2"),
        ("stage", id, {}, None),
    ]
    for action, name, given, expected in steps:
        if name.endswith("/refund"):  # only Python and HTTP have `when`
            urlopen(
                f"{deployment.urls[1]}/enqueue/back.echo?id={name}&after={id}&when=failed&delay=3600", b"", timeout=60
            ).close()
        check(perform(action, name, **given), expected, (action, name, given))


def test_every_client_uses_tasks_alike(perform: Perform) -> None:
    prefix = f"{uuid4().hex} ñ/?&=+%#"
    one, later, child, broken, late, unique = (f"{prefix}{number}" for number in range(6))
    year_2100, trace, large = 4_102_444_800, "ab" * 16, 70_000
    options = {"priority": 3, "key": prefix, "keep": 5000, "trace": trace, "headers": {"user": "ann"}}
    steps = [
        ("enqueue", "back.describes", {"id": one, **options}, one),
        ("enqueue", "back.describes", {"id": one}, one),
        ("result", one, {}, f"{one} ann {trace}"),
        ("state", one, {}, "done"),
        ("info", one, {}, ["back.describes", 3, prefix, 1, None, 5000, None]),
        ("cancel", one, {}, False),
        ("replay", one, {}, Error("BadRequest", True)),
        ("enqueue", "back.echo", {"id": later, "at": year_2100}, later),
        ("info", later, {}, ["back.echo", 0, None, 0, year_2100, None, None]),
        ("result", later, {"timeout": 0}, Error("WaitTimeout", False)),
        ("enqueue", "back.echo,back.echo", {"id": child, "payload": "añil", "after": [one, later]}, child),
        ("enqueue", "back.echo", {"id": late, "after": [later], "expires": 0.05}, late),
        ("result", late, {}, Error("DeadlineExpired", False)),
        ("state", child, {}, "waiting"),
        ("cancel", later, {}, True),
        ("cancel", later, {}, False),
        ("result", later, {}, Error("JobCancelled", False)),
        ("result", child, {}, Error("DependencyFailed", True)),
        ("replay", later, {}, None),
        ("result", child, {}, "añil"),
        ("enqueue", "back.raises", {"id": broken, "delay": 3600}, broken),
        ("state", broken, {}, "waiting"),
        ("enqueue", "back.echo", {"id": unique, "unique": prefix, "delay": 3600, "key": unique, "limit": 2}, unique),
        ("enqueue", "back.echo", {"unique": prefix}, unique),
        ("limit", unique, {}, 2),
        ("enqueue", "back.echo", {"limit": 2}, Error("BadRequest", True, text="limit needs a key")),
        ("enqueue", "back.echo", {"key": "k", "limit": 0}, Error("BadRequest", True, text="from 1 to 10,000")),
        ("enqueue", "back.echo", {"delay": 1, "at": year_2100}, Error("BadRequest", True)),
        ("enqueue", "back.echo", {"after": [prefix]}, Error("NoSuchTask", True)),
        ("state", prefix, {}, Error("NoSuchTask", True)),
    ]
    for action, name, given, expected in steps:
        check(perform(action, name, **given), expected, (action, name, given))
    assert perform("result", perform("enqueue", "back.nothing")) is None
    assert perform("result", perform("enqueue", "back.echo", payload="x" * large)) == "x" * large
    for size in (1, large):
        id = perform("enqueue", "back.repeats", payload=str(size))
        assert perform("results", id) == ["\n" * size, "", "x"]
        check(perform("result", id), Error("MessageFailed", True, text="has 3 results"))


def test_every_client_stores_the_options_of_a_key(perform: Perform, deployment: Deployment) -> None:
    for options, stored in ({"key_rate": "90/min", "ordered": False}, (1.5, 1)), ({"ordered": True}, (None, 0)):
        id = perform("enqueue", "back.echo", key=uuid4().hex, **options)
        with closing(open_journal(deployment.journal)) as journal:
            assert tuple(TaskTable(journal, "palm").look_up(id, "key_rate, is_unordered")) == stored
    for options, text in (
        ({"key_rate": "2/s"}, "needs a key"),
        ({"ordered": False}, "needs a key"),
        ({"key": "k", "key_rate": "fast"}, "key_rate is 'fast'"),
    ):
        check(perform("enqueue", "back.echo", **options), Error("BadRequest", True, text=text))


@pytest.mark.long
@pytest.mark.parametrize("language", ["java", "node"])
def test_waiting_for_a_task_survives_the_loss_of_its_gateway(
    request: pytest.FixtureRequest, deployment: Deployment, language: str
) -> None:
    doomed, id = gateway(deployment.cluster, "--journal", deployment.journal), uuid4().hex
    commands = [["enqueue", "back.echo", {"id": id, "payload": "x", "delay": 1}], ["result", id, {}]]
    command = [*command_of(request, language), doomed.url, deployment.urls[1]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        print(*map(json.dumps, commands), sep="\n", file=process.stdin, flush=True)
        assert json.loads(process.stdout.readline()) == [id]
        doomed.gateway.kill()
        assert json.loads(process.stdout.readline()) == ["x"]


@pytest.mark.parametrize("server", ["java"], indirect=True)
@pytest.mark.parametrize(
    ("function", "thread", "from_start"),
    [("litters", "palm-functions", "start"), ("littersInPool", "palm-concurrent", "null")],
)
def test_nothing_that_a_java_function_leaves_on_its_thread_reaches_the_next(
    deployment: Deployment, server: str, function: str, thread: str, from_start: str
) -> None:
    """The exception is a ThreadLocal with an initial value, which counts the calls of its thread here."""
    with Client(deployment.cluster.endpoint, timeout=60) as client:
        states, counts = zip(*map(json.loads, client.map(["ann"] * 100, f"{server}.{function}")), strict=True)
    assert set(states) == {f"[false, {thread}, 5, true, false, null, null, {from_start}]"}
    assert max(map(int, counts)) > 0
