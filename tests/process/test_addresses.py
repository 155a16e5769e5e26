"""The addresses that a server listens on and advertises, and resource cleanup in closed clients."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE

import pytest

from palm import Client
from palm.errors import RegistryUnavailable
from palm.net.etcd.settings import EtcdSettings
from palm.process import endpoints
from tests.support import forked
from tests.support.aio import in_loop
from tests.support.cluster import LETTERS, Cluster, cluster
from tests.support.etcd import NEWEST, etcd, etcd_with_auth, free_ports

needs_ipv6 = pytest.mark.skipif(not os.path.exists("/proc/net/if_inet6"), reason="this kernel has no IPv6")


@pytest.fixture(scope="module")
def made() -> Iterator[Cluster]:
    with cluster() as made:
        yield made


def is_served(made: Cluster, name: str) -> bool:
    with Client(made.endpoint, timeout=20) as client:
        return client.call(f"{name}.echo", b"hi") == b"hi"


@needs_ipv6
def test_cluster_works_over_ipv6(tmp_path: Path) -> None:
    """The registry's address is in brackets, and the server listens on the interface that reaches it."""
    six = Cluster(tmp_path, "")
    try:
        six.start_registry("--host", "::1")
        assert six.endpoint.startswith("[::1]:")
        assert "serves at tcp://[::1]:" in six.serve("--name", "six").output
        assert is_served(six, "six")
    finally:
        six.end()


@needs_ipv6
def test_server_bound_to_the_ipv6_wildcard_accepts_ipv4(made: Cluster) -> None:
    running = made.serve("--ip", "::", "--advertise", "127.0.0.1", "--name", "both")
    assert "serves at tcp://127.0.0.1:" in running.output
    assert is_served(made, "both")


def test_advertised_port_can_differ_from_the_listening_port(made: Cluster) -> None:
    """A container with a mapped port needs this."""
    inside, outside = free_ports(2)
    running = made.serve("--port", str(inside), "--advertise", f"localhost:{outside}", "--name", "mapped")
    assert f"serves at tcp://localhost:{outside}" in running.output
    with socket.create_connection(("127.0.0.1", inside), timeout=10):
        pass


def test_fixed_port_is_rejected_with_several_workers(made: Cluster) -> None:
    """The error says which option to drop."""
    refused = made.start("run", LETTERS, "--port", "4000", "--workers", "2")
    assert refused.wait() == 2
    assert "--port is for one process" in refused.output


CLIENT_PER_REQUEST = """
import ctypes, gc, os, sys, threading, time
from pathlib import Path
from palm import Client

libc, M_ARENA_MAX = ctypes.CDLL(None), -8
libc.mallopt(M_ARENA_MAX, 1)  # otherwise new threads keep touching new arenas

def memory_after(clients):
    for _ in range(clients):
        with Client(sys.argv[-1], timeout=20) as client:
            assert client.call("left.echo", b"hi") == b"hi"
        gc.collect()  # garbage that piles up would grow the heap
    libc.malloc_trim(0)
    return 1024 * int(Path("/proc/self/smaps_rollup").read_text().split("Anonymous:")[1].split()[0])

memory_bytes, descriptors, threads = memory_after(10), len(os.listdir("/proc/self/fd")), threading.active_count()
growth = (memory_after(20) - memory_bytes) / 20
assert growth < 20_000, f"each client leaks {growth} bytes"
end = time.monotonic() + 30
while len(os.listdir("/proc/self/fd")) > descriptors or threading.active_count() > threads:
    assert time.monotonic() < end, "descriptors or threads leak"
    time.sleep(0.05)  # grpc closes its sockets on a thread of its own
"""


def test_closed_clients_leak_nothing(made: Cluster) -> None:
    """A web handler may create a client per request, so descriptors, threads and memory must not grow.

    The clients run in a small process, because the free memory of a large one would hide a leak.
    """
    made.serve("--name", "left")
    done = forked.run([sys.executable, "-c", CLIENT_PER_REQUEST, made.endpoint], stderr=PIPE, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


@in_loop
async def test_server_on_the_etcd_host_advertises_the_same_address_as_etcd(monkeypatch: pytest.MonkeyPatch) -> None:
    """A local etcd that advertises an external address implies remote peers. If it advertises loopback, as by default,
    the server does too.
    """
    with etcd() as members:
        settings = EtcdSettings(endpoints=members.endpoints)
        assert await endpoints.reachable_ip(settings) == "127.0.0.1"
        assert [endpoints.split(url) for url in await endpoints._advertised_urls(settings)] == [
            endpoints.split(members.endpoints[0])
        ]

    async def towards(endpoint: str) -> str:
        return {"http://etcd-1:2379": "10.0.0.5"}.get(endpoint, "127.0.0.1")

    monkeypatch.setattr(endpoints, "local_ip_towards", towards)
    # A current etcd lists its members only to authenticated users.
    with etcd_with_auth(NEWEST, flags=["--advertise-client-urls=http://localhost:2379,http://etcd-1:2379"]) as members:
        assert await endpoints.reachable_ip(members.settings(user="palm", password="secret")) == "10.0.0.5"


@in_loop
async def test_unresolvable_endpoint_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next endpoint determines the local address. It is an error only if none resolves."""

    async def towards(endpoint: str) -> str:
        if endpoint.startswith("gone"):
            raise OSError("no such name")
        return "10.0.0.5"

    monkeypatch.setattr(endpoints, "local_ip_towards", towards)
    assert await endpoints.reachable_ip(EtcdSettings(endpoints=("http://gone:2379", "http://well:2379"))) == "10.0.0.5"
    with pytest.raises(RegistryUnavailable, match="gone:2379, gone-too:2379: no such name; start etcd"):
        await endpoints.reachable_ip(EtcdSettings(endpoints=("gone:2379", "gone-too:2379")))
