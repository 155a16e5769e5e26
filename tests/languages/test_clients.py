"""One suite for the Java and JavaScript clients, including gateway failures."""

from __future__ import annotations

import asyncio
import inspect
import os
import shutil
import subprocess
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from aiohttp import ClientSession, web

from palm import errors
from palm.gateway.problems import STATUS
from palm.wire import gateway_pb2 as pb
from palm.wire.gateway import error_name
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_http import in_flight
from tests.support.aio import until
from tests.support.cluster import Cluster, cluster
from tests.support.etcd import make_certificates

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
FERRY = str(ROOT / "tests/gateway/ferry.py")


@pytest.fixture(scope="module", params=["java", "node"])
def command(request: pytest.FixtureRequest) -> list[str]:
    """The command for the language's test caller, which reads and writes lines."""
    if request.param == "java":
        quick_to_start = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
        return ["java", *quick_to_start, "-cp", request.getfixturevalue("classes"), "Caller"]
    if shutil.which("node") is None and not os.environ.get("CI"):
        pytest.skip("no Node on this machine (`node`)")
    return ["node", str(HERE / "caller.mjs")]


@pytest.fixture(scope="module")
def served() -> Iterator[Cluster]:
    with cluster() as made:
        made.serve()
        made.serve(script=f"{FERRY}:Ferry")
        made.serve(script=f"{FERRY}:Sum")
        made.serve(script=str(ROOT / "examples/single/shout.py"))
        yield made


@pytest.fixture(scope="module")
def one(served: Cluster) -> Served:
    return gateway(served)


class Caller:
    def __init__(self, command: list[str], urls: str, *words: str, token: str = "") -> None:
        self.process = subprocess.Popen(
            [*command, urls, token, *words], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert self.process.stdin is not None and self.process.stdout is not None
        self.stdin, self.stdout = self.process.stdin, self.process.stdout

    def give(self, lines: list[str]) -> None:
        self.stdin.write("".join(f"{line}\n" for line in lines))
        self.stdin.flush()

    def rest(self) -> list[str]:
        self.stdin.close()
        return self.stdout.read().splitlines()


def until_under_way(at: Served, count: int) -> None:
    """Wait until the cluster has `count` messages in flight."""

    async def look() -> None:
        async def is_so() -> bool:
            return await in_flight(http, at) == count

        async with ClientSession() as http:
            await until(is_so, 30)

    asyncio.run(look())


@contextmanager
def caller(command: list[str], urls: str, *words: str, token: str = "") -> Iterator[Caller]:
    made = Caller(command, urls, *words, token=token)
    try:
        yield made
    finally:
        made.process.kill()
        made.process.wait()
        made.stdout.close()


def ask(command: list[str], urls: str, *words: str, lines: list[str], token: str = "") -> list[str]:
    with caller(command, urls, *words, token=token) as made:
        made.give(lines)
        return made.rest()


def test_job_reports_every_outcome(command: list[str], one: Served) -> None:
    """This covers ordered results, several results, no result, and named errors."""
    assert ask(command, one.url, "job", "letters.echo, letters.shout", "ordered", lines=["two", "boats"]) == [
        "0 TWO",
        "1 BOATS",
        "Ledger[sent=2, delivered=2, failed=0, expired=0, deadLettered=0, inFlight=0]",
    ]
    words = ask(command, one.url, "job", "ferry.words", "ordered", lines=["two boats", "", "one"])
    assert words[:3] == ["0 two", "0 boats", "2 one"] and "delivered=3" in words[3]
    even, odd, ledger = ask(command, one.url, "job", "letters.odd", "ordered", lines=["2", "3"])
    assert even == "0 2" and odd.startswith("1 HandlerFailed: letters.odd raised ValueError: 3 is odd")
    assert "delivered=1, failed=1" in ledger
    refused, _ = ask(command, one.url, "job", "letters.shuot", lines=["x"])
    assert refused.startswith("-1 NoSuchFunction")


def ask_of(
    stream: Callable[[int, web.WebSocketResponse], Awaitable[None]], command: list[str], lines: list[str]
) -> list[str]:
    """Run a job against a fake gateway that calls `stream` with the job's number, and return the caller's output."""

    async def handle(request: web.Request) -> web.WebSocketResponse:
        socket = web.WebSocketResponse()
        await socket.prepare(request)
        job = pb.Up.FromString(await socket.receive_bytes()).job
        await stream(job, socket)
        await socket.send_bytes(pb.Down(job=job, over=True).SerializeToString())
        return socket

    async def serve() -> list[str]:
        app = web.Application()
        app.router.add_get("/stream", handle)
        runner = web.AppRunner(app)
        await runner.setup()
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        port = runner.addresses[0][1]
        said = await asyncio.to_thread(ask, command, f"http://127.0.0.1:{port}", "job", "a.b", lines=lines)
        await runner.cleanup()
        return said

    return asyncio.run(asyncio.wait_for(serve(), 60))


def test_source_is_read_only_up_to_the_byte_demand(command: list[str]) -> None:
    """With room for 1,000 bytes, the client sends three payloads of 400, and the rest when the gateway asks."""
    heard: list[tuple[int, int, bool]] = []

    async def stream(job: int, socket: web.WebSocketResponse) -> None:
        for until_bytes in (1_000, 10_000):
            await socket.send_bytes(pb.Down(job=job, demand=16, until_bytes=until_bytes).SerializeToString())
            payloads = withheld = 0
            has_ended = False
            while not (withheld or has_ended):
                up = pb.Up.FromString(await socket.receive_bytes())
                payloads, withheld, has_ended = payloads + len(up.payload), up.withheld, up.end
            heard.append((payloads, withheld, has_ended))

    ask_of(stream, command, ["x" * 400] * 10)
    assert heard == [(3, 13, False), (7, 0, True)]


def test_thousands_of_messages_can_be_in_flight_and_end_in_any_order(command: list[str]) -> None:
    async def stream(job: int, socket: web.WebSocketResponse) -> None:
        await socket.send_bytes(pb.Down(job=job, demand=4_000).SerializeToString())
        payloads: list[bytes] = []
        while len(payloads) < 3_000:
            payloads += pb.Up.FromString(await socket.receive_bytes()).payload
        for places in (range(2_999, 1_000, -1), range(1_001)):
            down = pb.Down(job=job, sequence=places, payload=[payloads[place] for place in places])
            await socket.send_bytes(down.SerializeToString())

    *ended, ledger = ask_of(stream, command, [str(number) for number in range(3_000)])
    assert ended == [f"{place} {place}" for place in (*range(2_999, 1_000, -1), *range(1_001))]
    assert "sent=3000, delivered=3000" in ledger


def test_last_payloads_are_sent_when_the_source_pauses(command: list[str], one: Served) -> None:
    """The client does not hold them back, although the gateway has demanded more."""
    with caller(command, one.url, "job", "letters.echo", "ordered") as made:
        made.give([str(number) for number in range(3_000)])
        for number in range(3_003):
            if number >= 3_000:
                made.give([str(number)])
            assert made.stdout.readline() == f"{number} {number}\n"


def test_reduction_gives_one_result(command: list[str], one: Served) -> None:
    """The ledger counts all messages, and one that failed earlier is reported with its own index."""
    numbers = [str(number) for number in range(1_000)]
    assert ask(command, one.url, "job", "sum.add", lines=numbers) == [
        f"0 {sum(range(1_000))}",
        "Ledger[sent=1000, delivered=1000, failed=0, expired=0, deadLettered=0, inFlight=0]",
    ]
    *ended, ledger = ask(command, one.url, "job", "letters.odd,sum.add", lines=["2", "3", "4"])
    failed, total = sorted(ended, key=len, reverse=True)
    assert total == "0 6" and failed.startswith("1 HandlerFailed") and "delivered=2, failed=1" in ledger


def test_calls_run_concurrently(command: list[str], one: Served) -> None:
    """A thousand calls run at once, and a timeout affects only its own call."""
    numbers = [str(number) for number in range(1000)]
    assert ask(command, one.url, "calls", "letters.echo", lines=numbers) == [f"{n} {n}" for n in numbers]
    slow, quick = ask(command, one.url, "calls", "letters.doze", "6000", lines=["30", "0"])
    assert slow.startswith("0 WaitTimeout") and quick == "1 0"


def test_example_calls_a_python_server(command: list[str], one: Served) -> None:
    """The example is the one in docs/languages.md."""
    example = [*command[:-1], "ShoutClient" if command[0] == "java" else str(ROOT / "javascript/examples/shout.js")]
    ended = subprocess.run([*example, one.url], capture_output=True, text=True, timeout=60)
    assert (sorted(ended.stdout.splitlines()), ended.stderr) == (["0 TWO!", "1 BOATS!", "HARBOUR!"], "")


@pytest.mark.parametrize("heir", ["another", "the same again"])
def test_killed_gateway_loses_and_duplicates_no_result(
    command: list[str], served: Cluster, one: Served, heir: str
) -> None:
    """The gateway gets SIGKILL in the middle of 2,000 messages."""
    first = gateway(served)
    urls = f"{first.url},{one.url}" if heir == "another" else first.url
    messages = [f"{number} {'x' * 500}" for number in range(2_000)]
    goes_on = threading.Event()
    with caller(command, urls, "job", "letters.echo") as made:

        def give() -> None:
            made.give(messages[:1_200])
            goes_on.wait()
            made.give(messages[1_200:])
            made.stdin.close()

        giving = threading.Thread(target=give)
        giving.start()
        results = [made.stdout.readline().strip() for _ in range(200)]
        first.gateway.kill()
        if heir == "the same again":
            gateway(served, "--port", first.url.rpartition(":")[2])
        goes_on.set()
        *rest, ledger = made.stdout.read().splitlines()
        giving.join()
    assert sorted(results + rest) == sorted(f"{place} {message}" for place, message in enumerate(messages))
    assert ledger == "Ledger[sent=2000, delivered=2000, failed=0, expired=0, deadLettered=0, inFlight=0]"


def test_work_on_a_killed_gateway_is_retried_or_has_unknown_fate(
    command: list[str], served: Cluster, one: Served
) -> None:
    """Calls are retried. At-most-once messages fail, and so does a reduction, whose partial results are lost."""
    first = gateway(served)
    urls = f"{first.url},{one.url}"
    until_under_way(one, 0)
    with (
        caller(command, urls, "calls", "letters.doze", "60000") as calls,
        caller(command, urls, "job", "letters.doze", "once") as once,
        caller(command, urls, "job", "letters.doze,sum.add") as reduction,
    ):
        for each in (once, reduction):
            each.give(["6"] * 4)
        until_under_way(one, 8)
        calls.give(["3"] * 4)
        calls.stdin.close()
        until_under_way(one, 12)
        first.gateway.kill()
        said = [sorted(each.stdout.readline().split()[:2] for _ in range(4)) for each in (calls, once)]
        assert said == [[[str(place), result] for place in range(4)] for result in ("3", "FateUnknown:")]
        assert reduction.rest()[0].startswith("-1 FateUnknown: the gateway was lost")


@pytest.fixture(scope="module")
def closed(served: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Served:
    """A gateway that requires a token."""
    file = tmp_path_factory.mktemp("token") / "token"
    file.write_text("right")
    return gateway(served, "--token-file", str(file))


def test_missing_gateway_or_wrong_token_is_reported_promptly(command: list[str], closed: Served) -> None:
    [late] = ask(command, "http://127.0.0.1:1", "calls", "letters.echo", "1000", lines=["x"])
    assert late.startswith("0 WaitTimeout: no gateway answers: http://127.0.0.1:1: ")
    [refused] = ask(command, closed.url, "calls", "letters.echo", lines=["x"], token="wrong")
    assert refused.startswith("0 AuthRefused") and "401" in refused
    assert ask(command, closed.url, "calls", "letters.echo", lines=["x"], token="right") == ["0 x"]


def test_tls_gateway_works_only_with_a_trusted_certificate(
    command: list[str], served: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = make_certificates(tmp_path)
    url = gateway(served, "--tls-cert", made.cert, "--tls-key", made.key).url
    assert url.startswith("https:")
    [refused] = ask(command, url, "calls", "letters.echo", "2000", lines=["x"])
    assert refused.startswith("0 WaitTimeout: no gateway answers: ")
    if command[0] == "java":
        store = str(tmp_path / "trusted")
        subprocess.run(
            ["keytool", "-importcert", "-noprompt", "-storepass", "secret", "-keystore", store, "-file", made.ca],
            check=True,
        )
        monkeypatch.setenv(
            "JAVA_TOOL_OPTIONS", f"-Djavax.net.ssl.trustStore={store} -Djavax.net.ssl.trustStorePassword=secret"
        )
    monkeypatch.setenv("NODE_EXTRA_CA_CERTS", made.ca)
    assert ask(command, url, "calls", "letters.echo", lines=["x"]) == ["0 x"]


def test_every_gateway_error_has_a_java_class_of_the_same_name(classes: str) -> None:
    told = {
        error_name(error)
        for name, error in inspect.getmembers(errors, inspect.isclass)
        if issubclass(error, errors.MessageFailed) or (error in STATUS and not name.startswith("Store"))
    }
    assert len(told) > 12
    assert {name for name in told if not Path(classes, f"io/palm/PalmException${name}.class").exists()} == set()
