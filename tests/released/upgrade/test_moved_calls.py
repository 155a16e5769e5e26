"""Calls move between real workers beside a worker and a client of the previous release."""

import json
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from palm import Client
from tests.gateway.conftest import gateway
from tests.released.trees import PREVIOUS, tree_of
from tests.support.cluster import cluster

SERVER = """
import time
from palm import RegisteredServer

class Work(RegisteredServer):
    def nap(self, message):
        time.sleep(0.3)
        return message
"""

OLD_CLIENT = """
import sys
from palm import Client
from palm.runtime import driver

def on_malformed(peer):
    print("bad frame")
    return malformed(peer)

malformed, driver.Malformed = driver.Malformed, on_malformed
with Client(sys.argv[2]) as client:
    print(sum(client.call("work.nap", b"x", timeout=60) == b"x" for _ in range(10)))
"""


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
def test_contended_calls_run_once_and_cause_no_bad_frame(release: str, run_folder: Path, tmp_path: Path) -> None:
    tree, server = tree_of(release, run_folder), tmp_path / "work.py"
    server.write_text(SERVER)
    (tree / "moves_client.py").write_text(OLD_CLIENT)
    with cluster() as deployment, ThreadPoolExecutor(3) as threads:
        workers = [deployment.start("run", str(server)) for _ in range(3)]
        workers.append(deployment.start("run", str(server), script=str(tree / "released.py")))
        for worker in workers:
            worker.wait_for("serves at")
        url = gateway(deployment).url

        def call_directly() -> list[bytes]:
            with Client(deployment.endpoint) as client:
                return [client.call("work.nap", b"x", timeout=60) for _ in range(20)]

        def call_gateway() -> bytes:
            with urllib.request.urlopen(f"{url}/call/work.nap", b"x", timeout=60) as response:
                return response.read()

        old_client = deployment.start(script=str(tree / "moves_client.py"))
        callers = [threads.submit(call_directly) for _ in range(2)]
        assert [call_gateway() for _ in range(20)] == [b"x"] * 20
        assert all(caller.result() == [b"x"] * 20 for caller in callers)
        assert old_client.wait() == 0 and old_client.output.strip() == "10"
        seen = json.loads(deployment.palm("ps", "--json").stdout)
        assert sum(one["handled"] for one in seen) == 70 and not any(one["bad_frames"] for one in seen)
