"""Live streams on real processes: earlier releases' clients are refused, and a kill or a stop ends a stream."""

import http.client
import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import palm
from tests.released.test_together import RELEASES
from tests.released.trees import tree_of
from tests.support.cluster import START_S, cluster, wait_until

SERVER = """
import itertools, pathlib, threading
import palm

class Feed(palm.RegisteredServer):
    @palm.function(live=True, concurrency=2)
    def count(self, payload):
        pathlib.Path(payload.decode()).touch()
        for number in itertools.count():
            yield (b"%d" % number).ljust(100_000 * (number % 2))

    @palm.function(live=True, concurrency=2)
    def block(self, payload):
        yield b"0"
        threading.Event().wait()

    @palm.function(live=True, drain=False, concurrency=2)
    def quiet(self, payload):
        yield from (b"0", b"1", b"2")
        pathlib.Path(payload.decode()).touch()
        threading.Event().wait()

    def echo(self, payload):
        return payload
"""
OLD_CLIENT = """
import sys, palm
with palm.Client(sys.argv[1]) as client:
    attempts = [lambda: client.call("feed.count", sys.argv[2].encode())]
    attempts += [lambda: list(client.stream("feed.count", sys.argv[2].encode()))] * hasattr(client, "stream")
    for attempt in attempts:
        try:
            attempt()
        except palm.PalmError as error:
            print(error)
"""
OLD_READER = """
import sys, palm
with palm.Client(sys.argv[-1]) as client:
    received = []
    try:
        received.extend(map(int, client.stream("feed.quiet", sys.argv[1].encode())))
    except palm.FateUnknown:
        print("cut after", received)
"""
FIRST_WITH_LIVE_STREAMS = "05a6e51a"


@pytest.fixture
def script(tmp_path: Path) -> str:
    (tmp_path / "feed.py").write_text(SERVER)
    return str(tmp_path / "feed.py")


def test_kill_ends_the_stream_after_the_results_that_arrived(script: str, tmp_path: Path) -> None:
    with cluster() as deployment, palm.Client(deployment.endpoint) as client:
        server = deployment.start("run", script)
        server.wait_for("serves at")
        results = client.stream("feed.count", str(tmp_path / "started").encode())
        received = [int(next(results)) for _ in range(500)]

        server.kill()

        with pytest.raises(palm.FateUnknown):
            received.extend(map(int, results))
        assert received == list(range(len(received)))


def test_recycling_ends_a_stream_whose_generator_is_blocked(script: str) -> None:
    """Recycling waits for ordinary functions without a limit, but not for a live generator."""
    with cluster() as deployment, palm.Client(deployment.endpoint) as client:
        server = deployment.start("run", script, "--max-messages", "1", "--drain", "1")
        server.wait_for("serves at")
        results = client.stream("feed.block", b"", timeout=120)
        assert next(results) == b"0"

        client.call("feed.echo", b"")

        with pytest.raises(palm.FateUnknown):
            next(results)
        server.wait_for("gave up draining")


@pytest.mark.parametrize("release", [pytest.param(RELEASES[4], marks=pytest.mark.long), "4063a9e8"])
def test_earlier_client_is_refused_before_the_generator_starts(
    script: str, tmp_path: Path, release: str, run_folder: Path
) -> None:
    started = tmp_path / "started"
    with cluster() as deployment:
        deployment.start("run", script).wait_for("serves at")
        command = [sys.executable, "-c", OLD_CLIENT, deployment.endpoint, str(started)]
        output = subprocess.check_output(command, cwd=tree_of(release, run_folder), text=True)

    assert "cannot run as a call, a job or a task: read it with `stream`" in output
    assert "this client cannot read: upgrade it" in output
    assert not started.exists()


def test_stop_ends_the_streams_of_an_earlier_reader_and_gateway(script: str, tmp_path: Path, run_folder: Path) -> None:
    """The generators stay blocked and the drain has an hour, so only `drain=False` can end the streams."""
    tree, direct, relayed = tree_of(FIRST_WITH_LIVE_STREAMS, run_folder), tmp_path / "direct", tmp_path / "relayed"
    (tree / "live_reader.py").write_text(OLD_READER)
    (tree / "live_gateway.py").write_text("import runpy; runpy.run_module('palm', run_name='__main__')")
    with cluster() as deployment:
        server = deployment.serve("--drain", "3600", script=script)
        reader = deployment.start(str(direct), script=str(tree / "live_reader.py"))
        gateway = deployment.start("gateway", "--port", "0", script=str(tree / "live_gateway.py"))
        address = gateway.wait_for("serves at").partition("serves at http://")[2].split()[0].rstrip("/")
        with closing(http.client.HTTPConnection(address, timeout=START_S)) as connection:
            connection.request("POST", "/stream/feed.quiet", str(relayed).encode())
            wait_until(lambda: direct.exists() and relayed.exists(), START_S, lambda: reader.output + gateway.output)

            server.interrupt()

            *results, error = map(json.loads, connection.getresponse().read().splitlines())
        reader.wait_for("cut after [0, 1, 2]")
        server.kill()
    assert results == [{"text": text} for text in "012"]
    assert error["error"]["error"] == "FateUnknown"
