"""Runs the store checks on server processes, ZeroMQ and a registry."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import Client
from palm.core.store_data.rows import StoreMember
from palm.messaging.steps import Steps, Wake
from palm.wire.store import decode_store, store_key
from tests.conformance.stores import CHECKS, PAGE_KEYS, Check
from tests.support import store_servers
from tests.support.cluster import Cluster, cluster, wait_until

SMALL_PAGES = f"""
from palm.core.store import key_value
key_value.PAGE_KEYS = {PAGE_KEYS}
"""


def test_writes_survive_killing_all_instances(tmp_path: Path) -> None:
    """Every instance gets SIGKILL and restarts with the same `--db`."""
    options = ("--name", "kv", "--db", str(tmp_path))
    script = f"{store_servers.__file__}:Plain"
    with cluster() as deployment, Client(deployment.endpoint, timeout=40) as client:
        running = [deployment.serve(*options, script=script) for _ in range(2)]
        store = client.store("kv")
        for number in range(50):
            store.append(b"%d," % number, "log")
        for process in running:
            process.kill()
        for _ in range(2):
            deployment.serve(*options, script=script)
        assert store.get("log") == b"".join(b"%d," % number for number in range(50))
        assert store.append(b"!", "log") == 141


def test_new_primary_has_all_acknowledged_writes(tmp_path: Path) -> None:
    """The store is in memory, and two instances survive."""
    with cluster() as deployment, Client(deployment.endpoint, timeout=40) as client:
        running = {}
        for _ in range(3):
            one = deployment.serve("--name", "kv", script=f"{store_servers.__file__}:Plain")
            running[one.pid] = one
        store = client.store("kv")
        written = [store.set(b"%d" % number) for number in range(20)]
        wait_until(lambda: len(replica_set(client)) == 3, 20, lambda: "not copied")
        leader = next(instance for instance in client.instances() if instance.role == "keeper")
        running[leader.pid].kill()
        assert [store.get(key) for key in written] == [b"%d" % number for number in range(20)]


def test_rolling_restart_keeps_an_in_memory_store() -> None:
    """Each of two instances stops as soon as the other is back."""
    with cluster() as deployment, Client(deployment.endpoint, timeout=40) as client:
        running = [deployment.serve("--name", "kv", script=f"{store_servers.__file__}:Plain") for _ in range(2)]
        store = client.store("kv")
        written = [store.set(b"%d" % number) for number in range(20)]
        for which in (0, 1):
            running[which].interrupt()
            assert running[which].wait() == 0
            running[which] = deployment.serve("--name", "kv", script=f"{store_servers.__file__}:Plain")
            assert store.list() == sorted(written)


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    script = tmp_path_factory.mktemp("stores") / "servers.py"
    script.write_text(Path(store_servers.__file__).read_text() + SMALL_PAGES)
    with cluster() as deployment:
        deployment.serve_classes(script, {"Plain": 3, "Parallel": 3})
        yield deployment


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_stores_on_processes(client: Client, check: Check) -> None:
    check(client)


def replica_set(client: Client, server: str = "kv") -> tuple[StoreMember, ...]:
    """Return the replica set recorded in the registry."""
    record = decode_store(client._run_steps(lambda open: _record(client, server, open)))
    return () if record is None else record.members


def _record(client: Client, server: str, open: Wake) -> Steps[bytes]:
    async def read(engine) -> bytes:
        listing = await engine.host.registry.get(store_key("palm", server))
        return listing.records[0].value if listing.records else b""

    return (yield from client._core.await_on_io_thread(open, read))
