"""Live streams on real processes: earlier releases' clients are refused, and a kill or a stop ends a stream."""

import subprocess
import sys
from pathlib import Path

import pytest

import palm
from tests.released.test_together import RELEASES
from tests.released.trees import tree_of
from tests.support.cluster import cluster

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
