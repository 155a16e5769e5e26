"""Live streams in the Java and JavaScript clients."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.gateway.conftest import Served, gateway
from tests.gateway.test_live_streams import ENDLESS, MAX_AHEAD, TICKER, until_closed
from tests.gateway.ticker import Feed
from tests.languages.callers import CallerProcess, caller_process
from tests.languages.conftest import HERE, JAVA_COMMAND
from tests.support.cluster import cluster, wait_until
from tests.support.tools import require

pytestmark = pytest.mark.long

ROUTE = "ticker.numbers"


@pytest.fixture(scope="module", params=["node", "java"])
def callers(request: pytest.FixtureRequest) -> Iterator[CallerProcess]:
    """Their heaps are too small to keep a long stream."""
    if request.param == "java":
        command = [*JAVA_COMMAND, "-Xmx64m", "-cp", request.getfixturevalue("classes"), "Caller"]
    else:
        command = [require("node"), "--max-old-space-size=24", str(HERE / "caller.mjs")]
    with caller_process(command) as process:
        yield process


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve(script=TICKER)
        yield gateway(made)


@pytest.mark.representative
def test_reader_gets_each_result_and_then_the_error(callers: CallerProcess, served: Served, tmp_path: Path) -> None:
    *results, error = callers.run(served.url, "stream", ROUTE, lines=[Feed(tmp_path, 10_000, ending="raise").request])
    assert results == [f"0 {number}" for number in range(10_000)]
    assert error.startswith("-1 HandlerFailed") and "as asked" in error


def test_reader_keeps_no_results(callers: CallerProcess, served: Served, tmp_path: Path) -> None:
    with callers.start(served.url, "stream", ROUTE) as caller:
        caller.send([Feed(tmp_path, 400_000, 200).request])
        caller.end_input()
        assert [int(line[2:]) for line in caller.output] == list(range(400_000))


def test_generator_waits_for_its_reader_and_is_closed_when_it_leaves(
    callers: CallerProcess, served: Served, tmp_path: Path
) -> None:
    feed = Feed(tmp_path, ENDLESS, 50_000)
    with callers.start(served.url, "stream", ROUTE, "limit=1000") as caller:
        caller.send([feed.request])
        assert feed.results_when_stalled() < MAX_AHEAD
        assert [int(caller.next()[2:]) for _ in range(1_000)] == list(range(1_000))
        until_closed(feed)


def test_cancelled_stream_drops_its_unread_results(callers: CallerProcess, served: Served, tmp_path: Path) -> None:
    feed = Feed(tmp_path, ENDLESS)
    lines = callers.run(served.url, "stream", ROUTE, "cancel", lines=[feed.request])
    assert [line for line in lines if "AbortError" not in line] == ["0 0"]
    until_closed(feed)


def test_timeout_limits_silence_but_not_a_pause_of_the_reader(
    callers: CallerProcess, served: Served, tmp_path: Path
) -> None:
    """The pause is also longer than the time after which a silent gateway is given up."""
    feed = Feed(tmp_path, 1_000, 50_000, "wait")
    with callers.start(served.url, "stream", ROUTE, "timeout=3000") as caller:
        caller.send([feed.request])
        for _ in range(6):
            feed.results_when_stalled()
        *results, error = caller.rest()
    assert len(results) == 1_000 and error.startswith("-1 WaitTimeout: no result within 3 s")
    until_closed(feed)


@pytest.mark.parametrize("count", [0, 3])
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM], ids=lambda stop: stop.name)
def test_lost_gateway_ends_the_stream_without_repeating_it(
    callers: CallerProcess, served: Served, tmp_path: Path, stop: signal.Signals, count: int
) -> None:
    """The client's next stream uses the other gateway."""
    lost, feed = gateway(served.cluster, "--drain", "1"), Feed(tmp_path, count, ending="wait")
    with callers.start(f"{lost.url},{served.url}", "stream", ROUTE) as caller:
        caller.send([feed.request])
        wait_until(lambda: feed.runs == 1, 30, lambda: "the generator has not started")
        assert [caller.next() for _ in range(count)] == [f"0 {number}" for number in range(count)]
        os.kill(lost.gateway.pid, stop)
        assert caller.next().startswith("-1 FateUnknown")
        lost.gateway.kill()
        until_closed(feed)
        assert feed.runs == 1
        caller.send([Feed(tmp_path, 1).request])
        assert caller.rest() == ["0 0"]


def test_connection_outlasts_a_frozen_gateway_once_its_live_stream_has_ended(
    callers: CallerProcess, served: Served, tmp_path: Path
) -> None:
    """A new connection would repeat the client's ordinary calls, and fail those that are at-most-once."""
    frozen = gateway(served.cluster)
    process, port = psutil.Process(frozen.gateway.pid), int(frozen.url.rpartition(":")[2])
    clients = []
    with callers.start(frozen.url, "stream", ROUTE) as caller:
        for pause_s in (7, 0):
            caller.send([Feed(tmp_path, 0, ending="raise").request])
            assert caller.next().startswith("-1 HandlerFailed")
            clients.append({each.raddr for each in process.net_connections() if each.laddr.port == port})
            process.suspend()
            time.sleep(pause_s)
            process.resume()
    frozen.gateway.kill()
    assert clients[0] == clients[1]


def test_killed_instance_ends_the_stream_with_fate_unknown(
    callers: CallerProcess, served: Served, tmp_path: Path
) -> None:
    doomed = served.cluster.serve("--name", "doomed", script=TICKER)
    with callers.start(served.url, "stream", "doomed.numbers") as caller:
        caller.send([Feed(tmp_path, 1, ending="wait").request])
        assert caller.next() == "0 0"
        doomed.kill()
        assert caller.next().startswith("-1 FateUnknown")
