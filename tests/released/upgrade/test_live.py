"""A server that stops ends the live streams of the previous release's clients and gateways."""

import http.client
import json
from contextlib import closing
from pathlib import Path

import pytest

from tests.released.trees import PREVIOUS, tree_of
from tests.support.cluster import START_S, cluster, wait_until

SERVER = """
import pathlib, threading
import palm

class Feed(palm.RegisteredServer):
    @palm.function(live=True, drain=False, concurrency=2)
    def quiet(self, payload):
        yield from (b"0", b"1", b"2")
        pathlib.Path(payload.decode()).touch()
        threading.Event().wait()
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


@pytest.fixture
def script(tmp_path: Path) -> str:
    (tmp_path / "feed.py").write_text(SERVER)
    return str(tmp_path / "feed.py")


def test_stop_ends_the_streams_of_a_previous_reader_and_gateway(script: str, tmp_path: Path, run_folder: Path) -> None:
    """The generators stay blocked and the drain has an hour, so only `drain=False` can end the streams."""
    tree, direct, relayed = tree_of(PREVIOUS, run_folder), tmp_path / "direct", tmp_path / "relayed"
    (tree / "live_reader.py").write_text(OLD_READER)
    with cluster() as deployment:
        server = deployment.serve("--drain", "3600", script=script)
        reader = deployment.start(str(direct), script=str(tree / "live_reader.py"))
        gateway = deployment.start("gateway", "--port", "0", script=str(tree / "released.py"))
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
