"""`palm run` admits only members if other machines can reach it, and a supervisor keeps its workers secure."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from palm import Client
from palm.core.instance import Instance
from palm.core.peers.address import without_key
from tests.support.cluster import START_S, Cluster, cluster, wait_until
from tests.support.etcd import etcd_with_auth, free_ports

SHOP = """
import palm

class Shop(palm.RegisteredServer):
    def keep(self, value: bytes) -> bytes:
        self.store.put("key", value)
        return value

    def has_roles(self, message: bytes) -> bool:
        return not self.message.caller  # roles replace the name that a client claims

    @palm.function(process=True)
    def keep_in_child(self, value: bytes) -> bytes:
        self.store.put("key", value)
        return value
"""
LEDGER = """
import palm

class Ledger(palm.RegisteredServer):
    @palm.function(callers=["billing"])
    def pay(self, value: bytes) -> bytes:
        return value
"""
SUPERVISORS = {
    "workers": ["--workers", "1"],
    "preload": ["--workers", "1", "--preload"],
    "spare": ["--reload"],
    "several": ["other.py", "--workers", "1"],
    "takeover": [],
}


def instance_of(made: Cluster, server: str, *, after: Instance | None = None) -> Instance:
    """Wait for an instance of the server that has started later than `after`."""
    found: list[Instance] = []
    with Client(made.endpoint) as client:

        def is_there() -> bool:
            since_ms = 0 if after is None else after.started_ms
            found[:] = [one for one in client.instances() if one.server == server and one.started_ms > since_ms]
            return bool(found)

        wait_until(is_there, START_S, lambda: f"no new instance of {server} has registered")
    return found[0]


def has_key(instance: Instance) -> bool:
    return bool(without_key(instance.address)[1])


def has_roles(made: Cluster) -> bool:
    with Client(made.endpoint) as client:
        return client.call("shop.has_roles", b"", returns=bool)


def test_advertised_instance_admits_only_members_until_secure_off() -> None:
    with cluster() as made:
        local = made.serve("--name", "local")
        assert b"is open" in made.palm("secure", "status").stderr
        exposed = made.serve("--advertise", "127.0.0.1")
        assert "anybody who can reach it can join" in exposed.wait_for("admits only members")
        assert has_key(instance_of(made, "letters")) and not has_key(instance_of(made, "local"))
        status = made.palm("secure", "status")
        assert status.returncode == 1 and b"admits only members" in status.stderr and b"can join" in status.stderr
        assert json.loads(made.palm("secure", "status", "--json").stdout)["state"] == "members"
        assert made.palm("call", "letters.echo,local.echo", "x").stdout == b"x" and "members" not in local.output
        assert made.palm("secure", "off").returncode == 0 and not has_key(instance_of(made, "letters"))
        made.serve("--advertise", "127.0.0.1", "--name", "later").wait_for("later is open")


def test_connected_client_follows_an_advertised_port_through_each_switch() -> None:
    """Both listeners have the same address there, apart from the key."""
    [port] = free_ports(1)
    with cluster() as made, Client(made.endpoint, timeout=20) as client:
        made.serve("--port", str(port), "--advertise", f"127.0.0.1:{port}")
        assert client.call("letters.echo", b"x") == b"x"
        for choice in "off", "on":
            assert made.palm("secure", choice, "--wait", "600").returncode == 0
            assert has_key(instance_of(made, "letters")) == (choice == "on")
            assert client.call("letters.echo", b"x") == b"x"


@pytest.mark.sample("preload", "takeover")
@pytest.mark.parametrize("supervisor", SUPERVISORS)
def test_workers_stay_secure_after_the_registry_has_lost_its_data(
    supervisor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new workers can still use their own store, which needs a role."""
    if supervisor == "preload" and sys.platform != "linux":
        pytest.skip("--preload needs Linux")
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(SHOP)
    Path("other.py").write_text(SHOP.replace("Shop", "Other"))
    with cluster() as made:
        running = made.start("run", "shop.py", *SUPERVISORS[supervisor])
        worker = instance_of(made, "shop")
        assert made.palm("secure", "on").returncode == 0
        if supervisor == "takeover":
            assert made.palm("restart", "shop").returncode == 0
            worker = instance_of(made, "shop", after=worker)
        wait_until(lambda: has_roles(made), START_S, lambda: running.output)
        made.registry.kill()
        os.kill(worker.pid, signal.SIGKILL)
        made.start_registry()
        worker = instance_of(made, "shop", after=worker)
        running.wait_for("has forgotten that this cluster is secure")
        assert has_key(worker) and has_roles(made)
        assert made.palm("call", "shop.keep,shop.keep_in_child", "x").stdout == b"x"
        assert made.palm("secure", "off").returncode == 0
        assert not has_roles(made)
        os.kill(worker.pid, signal.SIGKILL)
        assert not has_key(instance_of(made, "shop", after=worker))


def test_only_a_first_worker_is_refused_for_its_callers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PALM_ETCD_PASSWORD", "secret")
    (script := tmp_path / "ledger.py").write_text(LEDGER.replace('callers=["billing"]', ""))
    with etcd_with_auth() as etcd:
        made = Cluster(tmp_path, etcd.endpoints[0])
        try:
            running = made.serve("--user", "palm", script=str(script))
            script.write_text(LEDGER)
            refused = made.palm("run", str(script), "--user", "palm", "--workers", "2")
            assert refused.returncode == 2 and b"run `palm secure on" in refused.stderr
            for replacements in (1, 2):  # by the process itself, and by the supervisor that it becomes
                assert made.palm("restart", "ledger", "--user", "palm").returncode == 0
                running.wait_for("`callers=` of pay has no effect", times=replacements)
        finally:
            made.end()
