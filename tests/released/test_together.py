"""Instances and clients of older releases, taken from the git history, in one cluster with the current release."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from filelock import FileLock

from palm import Client, Merge, StoreRefused
from palm.core.peers.subset import MIN_SUBSET
from palm.runtime.release import own_release
from tests.released import keyed
from tests.released.trees import tree_of
from tests.support.cluster import LETTERS, Running, cluster, wait_until

RELEASES = [
    "c6dcf6d",
    "111f6cd",
    "334e9b3d",
    "b3be1ae2",
    "c0e285a0",
    "22b156fa",
    "24c9d519",
    "2e9dc402",
    "d30bc01d",
    "4063a9e8",
    "05a6e51a",
    "95bdca75",
    "17c15eb6",
    "5bec54d8",
    "7a91420c",
]
"""The commits of all releases, from 0.1.0 to 0.15.0."""
SLOW = Path(__file__).with_name("slow.py")
STAMP = Path(__file__).with_name("stamp.py")
ROOT = Path(__file__).parents[2]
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
SCRIPT = """
import gc, runpy
gc.set_threshold(200_000)  # rare collections make it start faster
runpy.run_module("palm", run_name="__main__")
"""


def releases_from(first: int) -> list[object]:
    """Return `RELEASES[first:]` as test parameters. CI runs only the last two."""
    return [*(pytest.param(old, marks=pytest.mark.long) for old in RELEASES[first:-2]), *RELEASES[-2:]]


@pytest.fixture
def released(release: str, run_folder: Path) -> str:
    """A script that runs that release's `palm` command. All tests share its folder, and so its bytecode."""
    script = tree_of(release, run_folder) / "released.py"
    with FileLock(run_folder / f"{release}.lock"):
        if not script.exists():
            script.write_text(SCRIPT)
    return str(script)


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES[:1])
def test_long_waiting_message_on_an_older_release_is_answered_once(released: str) -> None:
    """The older instance mistakes the query for its held messages for a heartbeat, gets duplicates, and recognizes
    them. An older client is also served by a current instance.
    """
    with cluster() as deployment:
        older = deployment.start("run", LETTERS, "--name", "older", script=released)
        deployment.serve("--name", "newer")
        older.wait_for("serves at")
        with Client(deployment.endpoint) as client:
            results = client.map([b"3.1", b"3.2", b"0"], ["newer.echo", "older.nap"])
            assert next(results) == b"3.1"
            called = deployment.start("call", "newer.echo", "hello", script=released)
            assert called.wait() == 0 and called.output == "hello"
            assert sorted(results) == [b"0", b"3.2"]
            assert client.call("older.echo", b"still here") == b"still here"
            assert list(client.stream("older.echo", b"at the end")) == [b"at the end"]
        seen = json.loads(deployment.palm("ps", "--json").stdout)
        assert {one["server"]: bool(one["duplicates"]) for one in seen} == {"newer": True, "older": True}, seen


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_affinity_works_with_servers_of_an_older_release(released: str, tmp_path: Path) -> None:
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
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("kind", ["Plain", "Parallel"])
def test_releases_share_slow_jobs_at_every_stage(released: str, kind: str) -> None:
    """Each stage has instances of both releases, and a leader of a different one. An old and a new client run jobs at
    once, and a new instance drains meanwhile."""
    with cluster() as deployment:
        instances = []
        for name, scripts in {"one": [released, "", released, ""], "two": ["", released, ""]}.items():
            for script in scripts:
                instances.append(deployment.start("run", f"{SLOW}:{kind}", "--name", name, script=script))
                instances[-1].wait_for("serves at")
        old_client = deployment.start(script=shutil.copy(SLOW.with_name("slow_client.py"), Path(released).parent))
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
@pytest.mark.parametrize("release", RELEASES[:2])
def test_atomic_store_operations_wait_for_the_end_of_an_upgrade(released: str) -> None:
    """The older instance is first the leader, and later a backup that joins a store with counters and expiry times."""
    with cluster() as deployment, Client(deployment.endpoint, timeout=40) as client:
        store = client.store("kv")

        def is_refused() -> bool:
            try:
                store.increment("n", 0)
            except StoreRefused as error:
                assert "runs an older one" in str(error)
                return True
            return False

        older = deployment.start("run", LETTERS, "--name", "kv", script=released)
        store.put("n", b"5")
        assert is_refused()
        with pytest.raises(StoreRefused, match="runs an older one"):
            store.put("n", b"0", ttl=3600)
        newer = deployment.serve("--name", "kv")
        older.interrupt()
        assert older.wait() == 0
        wait_until(lambda: not is_refused(), 20, lambda: "still refused")
        assert store.increment("n") == 6
        store.put("code", b"1", ttl=3600)
        deployment.start("run", LETTERS, "--name", "kv", script=released)
        wait_until(is_refused, 30, lambda: "not refused")
        store.append(b"0", "n")
        newer.interrupt()
        assert newer.wait() == 0
        assert store.get("n") == b"60" and store.list() == ["code", "n"]


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES[:2])
def test_older_release_sees_the_trace_id_and_drops_the_headers(released: str) -> None:
    trace = bytes(range(16))
    with cluster() as deployment:
        older = deployment.start("run", f"{STAMP}:Stamp", "--name", "older", script=released)
        deployment.serve("--name", "newer", script=f"{STAMP}:Stamp")
        older.wait_for("serves at")
        with Client(deployment.endpoint) as client:
            route = ["newer.stamp", "older.stamp", "newer.stamp"]
            expected = f"{trace.hex()} ann,{trace.hex()} -,{trace.hex()} -,".encode()
            assert client.call(route, b"", trace=trace, headers={"user": "ann"}) == expected
            assert list(client.stream(route, b"", trace=trace, headers={"user": "ann"})) == [expected]


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
def test_idle_client_reconnects_to_many_instances_of_an_older_release(released: str) -> None:
    """Each server has more instances than a client connects to at first, and older instances do not tell the client
    where they forward its messages. One instance of each server is replaced while the client has no connections.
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


@pytest.mark.parametrize("release", releases_from(0))
def test_parts_pass_between_releases_in_both_directions(released: str) -> None:
    """Older releases read the current encoding of paths, and their reduce servers are sent no packed parts."""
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
@pytest.mark.parametrize("release", RELEASES)
def test_older_client_calls_a_map_reduce(released: str) -> None:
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
@pytest.mark.parametrize("release", RELEASES[:6])  # 0.7.0 was the first with `finish`
def test_older_client_gets_no_unfinished_pairs(released: str, tmp_path: Path) -> None:
    server = """if True:
        import palm
        class Words(palm.MapReduceServer):
            def map(self, word: str) -> list[tuple[str, int]]:
                return [(word, 1)]
            @palm.function(finish=lambda word, count: count)
            def add(self, one: int, other: int) -> int:
                return one + other
    """
    program = """if True:
        import sys, palm
        with palm.Client(sys.argv[1], timeout=60) as client:
            outcomes = list(client.map([b"a", b"a"], "words.add", errors="yield"))
        assert ["upgrade its client" in str(outcome) for outcome in outcomes] == [True, True], outcomes
    """
    (tmp_path / "words.py").write_text(server)
    with cluster() as deployment:
        deployment.start("run", str(tmp_path / "words.py")).wait_for("serves at")
        subprocess.run([sys.executable, "-c", program, deployment.endpoint], cwd=Path(released).parent, check=True)
        with Client(deployment.endpoint) as client:
            assert list(client.map([b"a", b"a"], "words.add")) == [b"2"]


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("scripts", ["old", "old new"])
def test_map_reduce_follows_a_stage_of_an_older_release(released: str, scripts: str) -> None:
    """The first stage gets ordinary frames, and the oldest releases drop the job's request for columns."""
    with cluster() as deployment:
        for script in scripts.split():
            echo = deployment.start("run", LETTERS, "--name", "first", script=released if script == "old" else "")
            echo.wait_for("serves at")
        deployment.start("run", str(Path(__file__).with_name("numbers_server.py"))).wait_for("serves at")
        texts = [b" ".join(b"%d" % n for n in range(9_000, -1, -1))] * 40
        with Client(deployment.endpoint) as client:
            counts = list(client.map(texts, ["first.echo", "numbers.add"], returns=tuple[int, int]))
        assert counts == [(n, 40) for n in range(9_000, -1, -1)]


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES[3:6])  # 0.7.0 was the first with timers and `Merge`
def test_older_client_refuses_timed_and_merged_jobs(released: str, tmp_path: Path) -> None:
    """The timed job is new, and the merged one has been stopped by its source."""
    server = """if True:
        import palm
        class Counts(palm.TimedServer):
            def key(self, event: dict) -> int:
                return 0
            def add(self, count: int | None, event: dict) -> tuple[int, int]:
                return (count or 0) + 1, count or 0
    """
    program = """if True:
        import sys, palm, pytest
        with palm.Client(sys.argv[1], journal=sys.argv[2], timeout=60) as client:
            with pytest.raises(palm.PalmError, match="0.7.0 or later"):
                client.run("timed", [{}, {}], "counts.add")
            with pytest.raises(palm.errors.JobChanged, match="Merge"):
                client.run("merged", [{}], "counts.add")
    """
    (tmp_path / "counts.py").write_text(server)
    journal = str(tmp_path / "journal.db")
    with cluster() as deployment, Client(deployment.endpoint, journal=journal, timeout=60) as client:
        deployment.start("run", str(tmp_path / "counts.py")).wait_for("serves at")
        with pytest.raises(EOFError):
            client.run("merged", Merge(number=keyed.Numbers(500)), "counts.add")
        command = [sys.executable, "-c", program, deployment.endpoint, journal]
        subprocess.run(command, cwd=Path(released).parent, check=True)
        run = client.run("timed", [{}, {}], "counts.add", returns=int)
        assert [outcome.results for outcome in run.outcomes()] == [[0], [1]]


@pytest.mark.long
@pytest.mark.parametrize("release", RELEASES[2:])
def test_releases_take_turns_at_a_keyed_stream(released: str, tmp_path: Path) -> None:
    """Each quarter of the job has another combination of client and servers, on the same journal."""
    old_client = shutil.copy(keyed.__file__, tmp_path)
    with cluster() as deployment:

        def serve(script: str) -> Running:
            instance = deployment.start("run", f"{keyed.__file__}:Totals", "--name", "totals", script=script)
            instance.wait_for("serves at")
            return instance

        def run_until(stop: int, script: str) -> str:
            client = deployment.start(str(tmp_path / "journal.db"), str(stop), script=script, fresh=True)
            assert client.wait() == 0, client.output
            return client.output

        newer = serve("")
        run_until(1000, old_client)
        older = serve(released)
        run_until(2000, keyed.__file__)
        newer.interrupt()
        assert newer.wait() == 0
        run_until(3000, keyed.__file__)
        outcomes = json.loads(run_until(keyed.EVENTS, old_client).splitlines()[-1])

    assert len(outcomes) == keyed.EVENTS
    totals, quarters = [0] * keyed.KEYS, [set(), set(), set(), set()]
    for number, (id, results) in enumerate(outcomes):
        if number % 500 == 250:
            assert not results
            continue
        totals[number % keyed.KEYS] += number
        [result] = results
        assert (result["id"], result["total"]) == (id, totals[number % keyed.KEYS])
        assert id.endswith(f"{number}")
        quarters[number // 1000].add(result["pid"])
    assert quarters == [{newer.pid}, {newer.pid, older.pid}, {older.pid}, {older.pid}]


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
@pytest.mark.parametrize("release", ["24c9d519"])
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


@pytest.mark.parametrize("release", ["17c15eb6"])
def test_ps_says_that_the_cluster_has_several_releases(released: str) -> None:
    with cluster() as deployment:
        deployment.serve()
        assert not deployment.palm("ps").stderr
        deployment.start("run", LETTERS, script=released).wait_for("serves at")
        listed = deployment.palm("ps", "--json")
    assert [one["release"] for one in json.loads(listed.stdout)] == [own_release(), "0.13.0 or earlier"]
    assert b"several releases of PALM" in listed.stderr and b"0.13.0 or earlier on 1 instance" in listed.stderr
