"""Instances and clients of the previous release work in one cluster with those of the working tree."""

from __future__ import annotations

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from palm import Client
from palm.core.peers.subset import MIN_SUBSET
from palm.core.release import RELEASE
from tests.released.trees import PREVIOUS, copy_for_release, released
from tests.support.cluster import LETTERS, Running, cluster, wait_until

__all__ = ["released"]  # a fixture

pytestmark = pytest.mark.parametrize("release", [PREVIOUS])

SLOW = Path(__file__).with_name("slow.py")
MODELS = """
import os, time
from palm import RegisteredServer

class Models(RegisteredServer):
    def who(self, flag):
        if flag:
            open(flag, "w").close()
            while os.path.exists(flag):
                time.sleep(0.01)
        return b"%d" % os.getpid()
"""


@pytest.mark.long
def test_affinity_works_with_servers_of_the_previous_release(released: str, tmp_path: Path) -> None:
    """A key keeps its instance, unless that is busy with the key's earlier call."""
    script = tmp_path / "models.py"
    script.write_text(MODELS)
    with cluster() as deployment:
        for running in [deployment.start("run", str(script), script=released) for _ in range(2)]:
            running.wait_for("serves at")
        with Client(deployment.endpoint) as client, ThreadPoolExecutor(1) as pool:
            wait_until(
                lambda: len({client.call("models.who", b"") for _ in range(2)}) == 2, 60, lambda: "not connected"
            )
            [owner] = {client.call("models.who", b"", affinity="a") for _ in range(6)}
            flag = tmp_path / "running"
            held = pool.submit(client.call, "models.who", bytes(flag), affinity="a")
            wait_until(flag.exists, 60, lambda: "the call has not started")
            try:
                assert client.call("models.who", b"", affinity="a", timeout=20) != owner
            finally:
                flag.unlink()
            assert held.result() == owner


@pytest.mark.long
@pytest.mark.parametrize("kind", ["Plain", "Parallel"])
def test_releases_share_slow_jobs_at_every_stage(released: str, kind: str, tmp_path: Path) -> None:
    """Each stage has instances of both releases, and a leader of a different one. An old and a new client run jobs at
    once, and a new instance drains meanwhile."""
    old_script = copy_for_release(str(SLOW.with_name("slow_client.py")), released, tmp_path)
    with cluster() as deployment:
        instances = []
        for name, scripts in {"one": [released, "", released, ""], "two": ["", released, ""]}.items():
            for script in scripts:
                instances.append(deployment.start("run", f"{SLOW}:{kind}", "--name", name, script=script))
                instances[-1].wait_for("serves at")
        old_client = deployment.start(script=old_script)
        with Client(deployment.endpoint) as client:
            payloads = [b"%d" % number for number in range(400)]
            results = client.submit(client.job(payloads, ["one.work", "two.work"], priority=1))
            first = [next(results) for _ in range(100)]
            instances[1].interrupt()
            assert client.call("one.work", b"call", priority=2, deadline=30).startswith(b"call ")
            rows = [result.split() for result in [*first, *results]]
        assert sorted(int(row[0]) for row in rows) == list(range(400))
        assert old_client.wait() == 0, old_client.output
        assert sorted(int(line.split()[0]) for line in old_client.output.splitlines()) == list(range(200))
        workers = instances if kind == "Plain" else [*instances[1:4], *instances[5:]]
        assert {int(pid) for row in rows for pid in row[1:]} >= {worker.pid for worker in workers}
        assert instances[1].wait() == 0


@pytest.mark.long
def test_idle_client_reconnects_to_many_instances_of_the_previous_release(released: str) -> None:
    """Each server has more instances than a client connects to at first. One instance of each server is replaced while
    the client has no connections.
    """
    route = ["one.work", "two.work"]
    with cluster() as deployment, Client(deployment.endpoint, timeout=60) as client:

        def start(name: str) -> Running:
            instance = deployment.start("run", f"{SLOW}:Plain", "--name", name, script=released)
            instance.wait_for("serves at")
            return instance

        def connections() -> set[int]:
            ports = {int(instance.address.rpartition(":")[2]) for instance in client.instances()}
            return ports & {link.raddr.port for link in psutil.Process().net_connections("tcp") if link.raddr}

        instances = [start(name) for _ in range(MIN_SUBSET + 2) for name in ("one", "two")]
        assert client.call(route, b"first").startswith(b"first ")
        assert connections()
        wait_until(lambda: not connections(), 90, lambda: f"still connected to {connections()}")

        for name in ("one", "two"):
            instances.pop(0).process.kill()
            instances.append(start(name))
        for number in range(20):
            assert client.call(route, b"%d" % number).split()[0] == b"%d" % number
        rows = [result.split() for result in client.map([b"%d" % number for number in range(300)], route)]
        assert sorted(int(row[0]) for row in rows) == list(range(300))
        assert {int(pid) for row in rows for pid in row[1:]} == {instance.pid for instance in instances}


def test_parts_pass_between_releases_in_both_directions(released: str) -> None:
    servers = Path(__file__).with_name("fan_out.py")
    with cluster() as deployment:
        for age, script in (("old", released), ("new", "")):
            for kind in ("Split", "Join"):  # one at a time, so that the release is compiled only once
                name = f"{age}{kind.lower()}"
                deployment.start("run", f"{servers}:{kind}", "--name", name, script=script).wait_for("serves at")
        with Client(deployment.endpoint, timeout=60) as client:
            for route in (
                ["newsplit.letters", "oldsplit.letters", "oldjoin.both"],
                ["oldsplit.letters", "newsplit.letters", "newjoin.both"],
                ["newsplit.letters", "oldjoin.both"],
                ["newsplit.letters", "newjoin.both"],
            ):
                assert list(client.map([b"ab", b"cde" * 9] * 3, route)) == [(b"ab" + b"cde" * 9) * 3], route


@pytest.mark.long
def test_previous_client_calls_a_map_reduce(released: str) -> None:
    """The two messages have enough keys for their tables to be partitioned."""
    program = """if True:
        import json, sys, palm
        texts = [b" ".join(b"%d" % n for n in range(start, start + 40_000)) for start in (0, 1)]
        with palm.Client(sys.argv[1], timeout=60) as client:
            counts = dict(map(json.loads, client.map(texts, "numbers.add")))
        assert counts == {0: 1, 40_000: 1} | dict.fromkeys(range(1, 40_000), 2)
    """
    with cluster() as deployment:
        deployment.start("run", str(Path(__file__).with_name("numbers_server.py"))).wait_for("serves at")
        subprocess.run([sys.executable, "-c", program, deployment.endpoint], cwd=Path(released).parent, check=True)


@pytest.mark.long
@pytest.mark.parametrize("scripts", ["old", "old new"])
def test_map_reduce_follows_a_stage_of_the_previous_release(released: str, scripts: str) -> None:
    with cluster() as deployment:
        for script in scripts.split():
            echo = deployment.start("run", LETTERS, "--name", "first", script=released if script == "old" else "")
            echo.wait_for("serves at")
        deployment.start("run", str(Path(__file__).with_name("numbers_server.py"))).wait_for("serves at")
        texts = [b" ".join(b"%d" % n for n in range(9_000, -1, -1))] * 40
        with Client(deployment.endpoint) as client:
            counts = list(client.map(texts, ["first.echo", "numbers.add"], returns=tuple[int, int]))
        assert counts == [(n, 40) for n in range(9_000, -1, -1)]


POOL = """
import os, time
from palm import ButterflyServer

class Pool(ButterflyServer):
    def hold(self, flag):
        with open(flag, "a") as file:
            file.write("run ")
        while not os.path.exists(flag + b".end"):
            time.sleep(0.01)
        return b"done"
"""


@pytest.mark.long
@pytest.mark.parametrize("older", ["client", "leader", "worker"])
def test_call_outlasts_the_drain_of_its_leader(released: str, older: str, tmp_path: Path) -> None:
    source, flag = tmp_path / "pool.py", tmp_path / "flag"
    source.write_text(POOL)
    with cluster() as deployment:
        instances = []
        for role in ("leader", "successor", "worker", "worker"):
            script = released if role == older else ""
            instances.append(deployment.start("run", str(source), "--name", "pool", "--drain", "2", script=script))
            instances[-1].wait_for("serves at")
        call = deployment.start("call", "pool.hold", str(flag), script=released if older == "client" else "")
        wait_until(flag.exists, 30, lambda: call.output)
        instances[0].interrupt()
        assert instances[0].wait() == 0
        flag.with_suffix(".end").touch()
        assert call.wait() == 0 and "done" in call.output
        assert flag.read_text() == "run " or older != "client"


def test_ps_says_that_the_cluster_has_several_releases(released: str) -> None:
    with cluster() as deployment:
        deployment.serve()
        assert not deployment.palm("ps").stderr
        deployment.start("run", LETTERS, script=released).wait_for("serves at")
        listed = deployment.palm("ps", "--json")
    assert [one["release"] for one in json.loads(listed.stdout)] == [RELEASE, "0.16.0"]
    assert b"several releases of PALM" in listed.stderr and b"0.16.0 on 1 instance" in listed.stderr
