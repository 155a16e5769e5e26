"""On real processes, a kill or recycling ends a live stream."""

from pathlib import Path

import pytest

import palm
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
