"""One suite for the Java and JavaScript clients, including gateway failures."""

from __future__ import annotations

import asyncio
import inspect
import socket
import subprocess
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest
from aiohttp import ClientSession, web

from palm import Client, errors
from palm.gateway.problems import STATUS
from palm.messaging.store.handles import Store
from palm.wire import gateway_pb2 as pb
from palm.wire.gateway import error_name
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_http import in_flight
from tests.languages.callers import Caller, CallerProcess, caller_process
from tests.languages.conftest import JAVA_COMMAND
from tests.support.aio import until
from tests.support.cluster import LETTERS, Cluster, cluster
from tests.support.etcd import make_certificates
from tests.support.tools import require

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
FERRY = str(ROOT / "tests/gateway/ferry.py")


LANGUAGES = ("java", "node")


@pytest.fixture(scope="module")
def java(classes: str) -> Iterator[CallerProcess]:
    with caller_process([*JAVA_COMMAND, "-cp", classes, "Caller"]) as process:
        yield process


@pytest.fixture(scope="module")
def node() -> Iterator[CallerProcess]:
    require("node")
    with caller_process(["node", str(HERE / "caller.mjs")]) as process:
        yield process


@pytest.fixture(params=LANGUAGES)
def callers(request: pytest.FixtureRequest) -> CallerProcess:
    process: CallerProcess = request.getfixturevalue(request.param)
    return process


@pytest.fixture(scope="module")
def served() -> Iterator[Cluster]:
    scripts = (
        LETTERS,
        f"{FERRY}:Ferry",
        f"{FERRY}:Sum",
        f"{FERRY}:Tally",
        str(HERE / "desk.py"),
        str(ROOT / "examples/single/shout.py"),
    )
    with cluster() as made:
        for running in [made.start("run", script) for script in scripts]:
            running.wait_for("serves at")
        yield made


@pytest.fixture(scope="module")
def one(served: Cluster) -> Served:
    return gateway(served)


@pytest.fixture(scope="module")
def store(served: Cluster) -> Iterator[Store]:
    with Client(served.endpoint, timeout=60) as client:
        yield client.store("desk")


def until_in_flight(at: Served, count: int) -> None:
    """Wait until the cluster has `count` messages in flight."""

    async def wait() -> None:
        async def has_count() -> bool:
            return await in_flight(http, at) == count

        async with ClientSession() as http:
            await until(has_count, 30, every_s=0.25)

    asyncio.run(wait())


@pytest.mark.representative
def test_job_reports_every_outcome(callers: CallerProcess, one: Served) -> None:
    """This covers ordered results, several results, no result, and named errors."""
    assert callers.run(one.url, "job", "letters.echo, letters.shout", "ordered", lines=["two", "boats"]) == [
        "0 TWO",
        "1 BOATS",
        "Ledger[sent=2, delivered=2, failed=0, expired=0, deadLettered=0, inFlight=0]",
    ]
    words = callers.run(one.url, "job", "ferry.words", "ordered", lines=["two boats", "", "one"])
    assert words[:3] == ["0 two", "0 boats", "2 one"] and "delivered=3" in words[3]
    even, odd, ledger = callers.run(one.url, "job", "letters.odd", "ordered", lines=["2", "3"])
    assert even == "0 2" and odd.startswith("1 HandlerFailed: letters.odd raised ValueError: 3 is odd")
    assert "delivered=1, failed=1" in ledger
    refused, _ = callers.run(one.url, "job", "letters.shuot", lines=["x"])
    assert refused.startswith("-1 NoSuchFunction")


def run_against(
    stream: Callable[[int, web.WebSocketResponse], Awaitable[None]], callers: CallerProcess, lines: list[str]
) -> list[str]:
    """Run a job against a fake gateway that calls `stream` with the job's number, and return the caller's output."""

    async def handle(request: web.Request) -> web.WebSocketResponse:
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        job = pb.Up.FromString(await websocket.receive_bytes()).job
        await stream(job, websocket)
        await websocket.send_bytes(pb.Down(job=job, over=True).SerializeToString())
        async for _ in websocket:  # closing first would make the client reconnect
            pass
        return websocket

    async def serve() -> list[str]:
        app = web.Application()
        app.router.add_get("/stream", handle)
        runner = web.AppRunner(app)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        port = runner.addresses[0][1]
        output = await asyncio.to_thread(callers.run, f"http://127.0.0.1:{port}", "job", "a.b", lines=lines)
        await runner.cleanup()
        return output

    return asyncio.run(asyncio.wait_for(serve(), 60))


def test_source_is_read_only_up_to_the_byte_demand(callers: CallerProcess) -> None:
    """With room for 1,000 bytes, the client sends three payloads of 400, and the rest when the gateway asks."""
    received: list[tuple[int, int, bool]] = []

    async def stream(job: int, websocket: web.WebSocketResponse) -> None:
        for until_bytes in (1_000, 10_000):
            await websocket.send_bytes(pb.Down(job=job, demand=16, until_bytes=until_bytes).SerializeToString())
            payloads = withheld = 0
            has_ended = False
            while not (withheld or has_ended):
                up = pb.Up.FromString(await websocket.receive_bytes())
                payloads, withheld, has_ended = payloads + len(up.payload), up.withheld, up.end
            received.append((payloads, withheld, has_ended))

    run_against(stream, callers, ["x" * 400] * 10)
    assert received == [(3, 13, False), (7, 0, True)]


def test_thousands_of_messages_can_be_in_flight_and_end_in_any_order(callers: CallerProcess) -> None:
    async def stream(job: int, websocket: web.WebSocketResponse) -> None:
        await websocket.send_bytes(pb.Down(job=job, demand=4_000).SerializeToString())
        payloads: list[bytes] = []
        while len(payloads) < 3_000:
            payloads += pb.Up.FromString(await websocket.receive_bytes()).payload
        for indexes in (range(2_999, 1_000, -1), range(1_001)):
            down = pb.Down(job=job, sequence=indexes, payload=[payloads[index] for index in indexes])
            await websocket.send_bytes(down.SerializeToString())

    *ended, ledger = run_against(stream, callers, [str(number) for number in range(3_000)])
    assert ended == [f"{index} {index}" for index in (*range(2_999, 1_000, -1), *range(1_001))]
    assert "sent=3000, delivered=3000" in ledger


def test_last_payloads_are_sent_when_the_source_pauses(callers: CallerProcess, one: Served) -> None:
    """The client does not hold them back, although the gateway has demanded more."""
    with callers.start(one.url, "job", "letters.echo", "ordered") as made:
        made.send([str(number) for number in range(3_000)])
        for number in range(3_003):
            if number >= 3_000:
                made.send([str(number)])
            assert made.next() == f"{number} {number}"


@pytest.mark.representative
def test_map_reduce_gives_a_pair_for_each_key(callers: CallerProcess, one: Served) -> None:
    *pairs, ledger = callers.run(one.url, "job", "tally.add", lines=["tar rope", "tar"])
    assert pairs == ['0 ["tar",2]', '1 ["rope",1]'] and "delivered=2" in ledger


def test_reduction_gives_one_result(callers: CallerProcess, one: Served) -> None:
    """The ledger counts all messages, and one that failed earlier is reported with its own index."""
    numbers = [str(number) for number in range(1_000)]
    assert callers.run(one.url, "job", "sum.add", lines=numbers) == [
        f"0 {sum(range(1_000))}",
        "Ledger[sent=1000, delivered=1000, failed=0, expired=0, deadLettered=0, inFlight=0]",
    ]
    *ended, ledger = callers.run(one.url, "job", "letters.odd,sum.add", lines=["2", "3", "4"])
    failed, total = sorted(ended, key=len, reverse=True)
    assert total == "0 6" and failed.startswith("1 HandlerFailed") and "delivered=2, failed=1" in ledger


def test_python_function_with_named_parameters(callers: CallerProcess, one: Served) -> None:
    """An optional parameter can be omitted, and a result of None is not an error."""
    *sums, missing = callers.run(one.url, "calls", "desk.add", lines=['{"a": 2, "b": 3}', '{"a": 2}', '{"b": 3}'])
    assert sums == ["0 5", "1 12"] and missing.startswith("2 MessageFailed") and "missing argument 'a'" in missing
    for options in ((), ("once",)):
        assert callers.run(one.url, "calls", "desk.find", *options, lines=['{"name": "Ann"}', "{}"]) == [
            "0 Ann",
            "1 null",
        ]


@pytest.mark.parametrize("mode", ["calls", "job", "stream"])
def test_headers_reach_the_function(callers: CallerProcess, one: Served, mode: str) -> None:
    output = callers.run(one.url, mode, "desk.headers", "header=empty=", "header=user=añ", lines=["x"])
    assert output[0] == '0 {"empty": "", "user": "añ"}'
    output = callers.run(one.url, mode, "desk.headers", f"header=large={'x' * 9_000}", lines=["x"])
    assert " BadRequest: " in output[0] and "8192 bytes" in output[0]


def test_stream_delivers_results_while_the_function_runs(callers: CallerProcess, one: Served, store: Store) -> None:
    """The function continues only after the client has reported its first result."""
    with callers.start(one.url, "stream", "desk.tokens") as caller:
        for value, expected in ((b"second", "0 second"), (b"fail", "-1 HandlerFailed: desk.tokens raised ValueError")):
            caller.send([key := uuid4().hex])
            assert caller.next() == "0 first"
            store.put(key, value)
            assert caller.next().startswith(expected)
        assert caller.rest() == []


def test_closing_a_stream_cancels_its_function(callers: CallerProcess, one: Served, store: Store) -> None:
    """The client stays connected, so it is not the disconnection that cancels."""
    changes = store.watch(key := uuid4().hex, after=store.now(), timeout=60)
    with callers.start(one.url, "stream", "desk.endless", "limit=2") as caller:
        caller.send([key])
        assert next(changes).key == key
        assert caller.rest() == ["0 again"] * 2


@pytest.mark.parametrize("language", LANGUAGES)
def test_example_calls_a_python_server(language: str, request: pytest.FixtureRequest, one: Served) -> None:
    """The example is the one that the library's README names."""
    request.getfixturevalue(language)  # skips the test if the language is not installed
    example = ["node", str(ROOT / "javascript/examples/shout.js")]
    if language == "java":
        example = [*JAVA_COMMAND, "-cp", request.getfixturevalue("classes"), "ShoutClient"]
    ended = subprocess.run([*example, one.url], capture_output=True, text=True, timeout=60)
    assert (sorted(ended.stdout.splitlines()), ended.stderr) == (["0 TWO!", "1 BOATS!", "HARBOUR!"], "")


@pytest.mark.parametrize("successor", ["another", "the same again"])
def test_killed_gateway_loses_and_duplicates_no_result(
    java: CallerProcess, node: CallerProcess, served: Cluster, one: Served, successor: str
) -> None:
    """The gateway gets SIGKILL in the middle of 2,000 messages from each language."""
    first = gateway(served)
    urls = f"{first.url},{one.url}" if successor == "another" else first.url
    messages = [f"{number} {'x' * 500}" for number in range(2_000)]
    is_killed = threading.Event()

    def send(caller: Caller) -> None:
        caller.send(messages[:1_200])
        is_killed.wait(120)
        caller.send(messages[1_200:])
        caller.end_input()

    with ThreadPoolExecutor() as threads, ExitStack() as stack:
        jobs = [stack.enter_context(process.start(urls, "job", "letters.echo")) for process in (java, node)]
        sending = [threads.submit(send, job) for job in jobs]
        before = [[job.next() for _ in range(200)] for job in jobs]
        first.gateway.kill()
        if successor == "the same again":
            gateway(served, "--port", first.url.rpartition(":")[2])
        is_killed.set()
        for job, results, sent in zip(jobs, before, sending, strict=True):
            *rest, ledger = job.output.read().splitlines()
            sent.result()
            assert sorted(results + rest) == sorted(f"{index} {message}" for index, message in enumerate(messages))
            assert ledger == "Ledger[sent=2000, delivered=2000, failed=0, expired=0, deadLettered=0, inFlight=0]"


def test_work_on_a_killed_gateway_is_retried_or_has_unknown_fate(
    java: CallerProcess, node: CallerProcess, served: Cluster, one: Served, store: Store
) -> None:
    """Calls are retried, and streams continue unless the second run differs. At-most-once messages fail, and so does a
    reduction, whose partial results are lost.
    """
    first = gateway(served)
    urls = f"{first.url},{one.url}"
    until_in_flight(one, 0)
    with ExitStack() as stack:

        def start(*words: str, payloads: list[str]) -> list[Caller]:
            both = [stack.enter_context(process.start(urls, *words)) for process in (java, node)]
            for caller in both:
                caller.send(payloads)
            return both

        once = start("job", "desk.waits", "once", payloads=["killed"] * 4)
        reductions = start("job", "desk.waits,sum.add", payloads=["killed"] * 4)
        calls = start("calls", "desk.waits", payloads=["killed"] * 4)
        for caller in calls:
            caller.end_input()
        until_in_flight(one, 24)
        streams = start("stream", "desk.tokens", payloads=["killed"])
        varying = start("stream", "desk.tokens", payloads=["varies"])
        assert [caller.next()[:5] for caller in (*streams, *varying)] == ["0 fir", "0 fir", "0 run", "0 run"]
        first.gateway.kill()
        store.put("killed", b"3")
        for caller in once:
            assert sorted(caller.next().split()[:2] for _ in range(4)) == [[str(n), "FateUnknown:"] for n in range(4)]
        for caller in reductions:
            assert caller.rest()[0].startswith("-1 FateUnknown: the gateway was lost")
        for caller in calls:
            assert caller.output.read().splitlines() == [f"{n} 3" for n in range(4)]
        for caller in streams:
            assert caller.rest() == ["0 3"]
        for caller in varying:
            assert caller.rest()[0].startswith("-1 MessageFailed: the function ran again and its results differ")
        store.put("varies", b"")


def test_calls_run_concurrently(callers: CallerProcess, one: Served) -> None:
    numbers = [str(number) for number in range(1000)]
    assert callers.run(one.url, "calls", "letters.echo", lines=numbers) == [f"{n} {n}" for n in numbers]


def test_timeout_affects_only_its_own_call(java: CallerProcess, node: CallerProcess, one: Served) -> None:
    """Both languages wait for the timeout at the same time."""

    def call(callers: CallerProcess) -> list[str]:
        return callers.run(one.url, "calls", "letters.doze", "timeout=6000", lines=["7", "0"])

    with ThreadPoolExecutor() as threads:
        for slow, quick in threads.map(call, (java, node)):
            assert slow.startswith("0 WaitTimeout") and quick == "1 0"


def test_missing_gateway_is_reported_promptly(callers: CallerProcess) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
        [error] = callers.run(url, "calls", "letters.echo", "timeout=1000", lines=["x"])
    assert error.startswith(f"0 WaitTimeout: no gateway answers: {url}: ")


@pytest.fixture(scope="module")
def secure(served: Cluster, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """The URL of a gateway that uses TLS and requires a token, and the path of its certificate authority."""
    folder = tmp_path_factory.mktemp("secure")
    (folder / "token").write_text("right")
    made = make_certificates(folder)
    options = "--token-file", str(folder / "token"), "--tls-cert", made.cert, "--tls-key", made.key
    return gateway(served, *options).url, made.ca


def test_secure_gateway_needs_a_trusted_certificate_and_the_token(
    callers: CallerProcess, secure: tuple[str, str]
) -> None:
    url, authority = secure
    assert url.startswith("https:")
    [untrusted] = callers.run(url, "calls", "letters.echo", "timeout=1000", lines=["x"], token="right")
    assert untrusted.startswith("0 WaitTimeout: no gateway answers: ")
    [refused] = callers.run(url, "calls", "letters.echo", f"trust={authority}", lines=["x"], token="wrong")
    assert refused.startswith("0 AuthRefused") and "401" in refused
    assert callers.run(url, "calls", "letters.echo", lines=["x"], token="right") == ["0 x"]


def test_call_token_gets_the_class_of_an_exception_and_the_message_id(
    served: Cluster, callers: CallerProcess, tmp_path: Path
) -> None:
    (tmp_path / "token").write_text("right")
    url = gateway(served, "--call-token-file", str(tmp_path / "token")).url
    [failed] = callers.run(url, "calls", "letters.odd", lines=["hunter2"], token="right")
    assert failed.startswith("0 HandlerFailed") and "ValueError" in failed and "for message " in failed
    assert "hunter2" not in failed and ".py" not in failed


def test_every_gateway_error_has_a_java_class_of_the_same_name(classes: str) -> None:
    names = {
        error_name(error)
        for name, error in inspect.getmembers(errors, inspect.isclass)
        if issubclass(error, errors.MessageFailed) or (error in STATUS and not name.startswith("Store"))
    }
    names -= {"ResultRejected", "UnreadableRecord"}  # only named jobs raise these
    assert len(names) > 12
    folder = classes.partition(":")[0]
    assert {name for name in names if not Path(folder, f"io/palm/PalmException${name}.class").exists()} == set()
