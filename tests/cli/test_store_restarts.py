"""Tests of a store across restarts of real processes, with and without `--db`."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import Client
from tests.support.cluster import Cluster, Running, cluster, palm, wait_until

SERVER = """
import os
import time

import palm


class Tally(palm.RegisteredServer):
    def on_start(self):
        if os.environ.get("HOLD"):
            print("holding", flush=True)
            while os.path.exists(os.environ["HOLD"]):
                time.sleep(0.02)

    def echo(self, message: bytes) -> bytes:
        return message
"""


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.delenv("PALM_MEMORY_ONLY")
    monkeypatch.chdir(tmp_path)
    Path("tally.py").write_text(SERVER)
    with cluster() as real_cluster:
        yield real_cluster


def serve(served: Cluster, *options: str) -> Running:
    return served.serve(*options, script="tally.py")


def stop(*processes: Running) -> None:
    for process in processes:
        process.process.send_signal(signal.SIGTERM)
    assert [process.wait() for process in processes] == [0] * len(processes)


def increment(served: Cluster, timeout: float = 30, namespace: str = "palm") -> int:
    with Client(etcd=served.endpoint, namespace=namespace) as client:
        return client.store("tally", timeout=timeout).increment("n")


def restart_registry(served: Cluster) -> None:
    assert served.registry is not None
    served.registry.kill()
    served.start_registry()


def saved_files() -> list[Path]:
    return list(Path.cwd().glob(".palm/palm/*.store"))


@pytest.mark.parametrize("workers", [1, 3])
def test_store_is_saved_at_the_stop_and_used_up_after_the_start(served: Cluster, workers: int) -> None:
    """The registry first names the copy, and then is empty. At the end, `--db` takes over the data."""
    for count, options in enumerate([(), (), ("--db", "data")], start=1):
        server = serve(served, "--workers", str(workers), *options)
        server.wait_for("serves at", workers)
        assert increment(served) == count and not saved_files()
        stop(server)
        assert "is lost" not in server.output and "not loaded" not in server.output
        assert ("is restored from" in server.output) == (count > 1)
        if not options:
            [saved] = saved_files()
            assert f"is saved in {saved}" in server.output and not saved.stat().st_mode & 0o007
        if count == 2:
            restart_registry(served)
    assert not saved_files() and Path(".palm/.gitignore").read_text() == "*\n"


def test_outdated_or_damaged_copy_is_kept_but_never_loaded(served: Cluster) -> None:
    server = serve(served)
    increment(served)
    stop(server)
    [outdated] = saved_files()
    content = outdated.read_bytes()
    server = serve(served)
    assert increment(served) == 2
    stop(server)
    [damaged] = saved_files()
    damaged.write_bytes(damaged.read_bytes()[:-10])
    outdated.write_bytes(content)
    for _ in range(2):
        server = serve(served)
        assert increment(served) == 1 and set(saved_files()) == {outdated, damaged}
        assert all(f"is not loaded from {path}" in server.output for path in (outdated, damaged))
        server.kill()
        restart_registry(served)


@pytest.mark.parametrize("cause", ["in memory only", "cannot be written"])
def test_store_that_is_not_saved_is_reported_as_lost(served: Cluster, cause: str) -> None:
    if cause == "cannot be written":
        Path(".palm").touch()
    server = serve(served, *(["--memory-only"] if cause == "in memory only" else []))
    increment(served)
    stop(server)
    [line] = [line for line in server.output.splitlines() if "is lost" in line]
    assert cause in line and "--db" in line and not Path(".palm").is_dir()


def test_server_that_stores_nothing_creates_no_folder(served: Cluster) -> None:
    stop(serve(served))
    assert not Path(".palm").exists()


def leave_an_outdated_replica(served: Cluster, older_db: str, newer_db: str) -> None:
    """Count to 1 with two instances and to 3 with the second alone, and stop it."""
    older = serve(served, "--db", older_db)
    newer = serve(served, "--db", newer_db)
    increment(served)
    stop(older)
    assert [increment(served), increment(served)] == [2, 3]
    stop(newer)


def test_newer_folder_is_copied_aside_before_it_is_overwritten(served: Cluster) -> None:
    leave_an_outdated_replica(served, "older", "newer")
    restart_registry(served)
    serve(served, "--db", "older")
    assert increment(served) == 2
    output = serve(served, "--db", "newer").wait_for("is kept in")
    [kept] = Path.cwd().glob("newer/replaced-*")
    assert f"is kept in {kept} " in output
    serve(served, "--db", str(kept), "--namespace", "rescue")
    assert increment(served, namespace="rescue") == 4


@pytest.mark.parametrize("crashes", [False, True])
def test_shared_folder_serves_only_from_its_newest_replica(
    served: Cluster, crashes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The instance that has opened that replica is still starting, and then either serves or dies."""
    leave_an_outdated_replica(served, "data", "data")
    restart_registry(served)
    Path("hold").touch()
    with monkeypatch.context() as patch:
        patch.setenv("HOLD", "hold")
        starting = served.start("run", "tally.py", "--db", "data")
    starting.wait_for("holding")
    serve(served, "--db", "data")
    wait_until(lambda: b"has opened the newest replica" in served.palm("why").stdout, 30, lambda: "it does not wait")
    if crashes:
        starting.kill()
    os.unlink("hold")
    assert increment(served) == 4


def test_lost_folder_shows_in_why_until_it_is_given_up(served: Cluster) -> None:
    """Readiness ignores it, because the server's other functions work."""
    server = serve(served, "--db", "data")
    increment(served)
    refused = served.palm("store", "tally", "give-up")
    assert refused.returncode == 1 and b"is not waiting for a replica" in refused.stderr
    stop(server)
    shutil.rmtree("data")
    serve(served, "--db", "data")
    wait_until(lambda: b"`palm store tally give-up`" in served.palm("why").stdout, 30, lambda: "`palm why` is silent")
    assert palm("health", "tally", "--ready").returncode == 0
    assert served.palm("store", "tally", "give-up").returncode == 0
    assert increment(served) == 1 and b"the store of tally" not in served.palm("why").stdout
