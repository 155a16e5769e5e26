"""Black-box tests of the embedded registry, using `etcdctl`, the `etcd3` package and the operating system."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

import grpc
import psutil
import pytest

from palm.dev_registry.registry import EmbeddedRegistry
from palm.errors import RegistryRefused
from palm.net.etcd.registry import EtcdRegistry, EtcdSettings
from palm.wire import etcd as wire
from tests.support import forked
from tests.support.aio import in_loop
from tests.support.etcd import Flavour, call, free_ports, wheel_program
from tests.support.tools import require

PALM = (sys.executable, "-c", "import sys; from palm.cli.main import main; sys.exit(main())")
TIMEOUT_S = 20


@contextmanager
def palm_registry(*arguments: str, popen: type = forked.Popen) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Start `palm registry`, and yield its process and endpoint once it is ready."""
    process = popen(
        [*PALM, "registry", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    assert process.stdout is not None
    try:
        line = process.stdout.readline()
        assert line.startswith("palm registry is ready on "), line
        yield process, line.split()[5]
    finally:
        process.kill()
        process.communicate()


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with palm_registry("--port", "0") as (_, endpoint):
        yield endpoint


@pytest.fixture(params=("debian", "wheel"))
def etcdctl(request: pytest.FixtureRequest, endpoint: str) -> list[str]:
    """The `etcdctl` command line of each etcd version, pointing at an empty registry."""
    flavour: Flavour = request.param
    program = wheel_program("etcdctl") if flavour == "wheel" else require("etcdctl")
    call(endpoint, wire.DELETE_RANGE, wire.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    return [program, f"--endpoints={endpoint}"]


def run(etcdctl: list[str], *arguments: str, stdin: str = "", code: int = 0) -> str:
    """Run `etcdctl` and return its stdout, or its stderr if it is expected to fail."""
    done = subprocess.run(
        [*etcdctl, *arguments],
        input=stdin,
        env={**os.environ, "ETCDCTL_API": "3"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == code, done.stderr
    return done.stderr if code else done.stdout


@contextmanager
def watching(etcdctl: list[str], *arguments: str) -> Iterator[Iterator[str]]:
    """Yield the output lines of `etcdctl watch` as they arrive."""
    process = subprocess.Popen(
        [*etcdctl, "watch", *arguments], env={**os.environ, "ETCDCTL_API": "3"}, stdout=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    try:
        yield (line.rstrip("\n") for line in process.stdout)
    finally:
        process.kill()
        process.communicate()


# -- etcdctl -----------------------------------------------------------------------------------------------------------


def test_etcdctl_puts_gets_and_deletes(etcdctl: list[str]) -> None:
    """This covers single keys, prefixes, versions and a historical read."""
    run(etcdctl, "put", "dir/a", "1")
    run(etcdctl, "put", "dir/a", "2")
    run(etcdctl, "put", "dir/b", "3")
    assert run(etcdctl, "get", "--prefix", "dir/") == "dir/a\n2\ndir/b\n3\n"
    answer = json.loads(run(etcdctl, "get", "dir/a", "--write-out=json"))
    (kv,) = answer["kvs"]
    assert kv["version"] == 2
    assert run(etcdctl, "get", "dir/a", f"--rev={kv['create_revision']}") == "dir/a\n1\n"
    assert run(etcdctl, "del", "--prefix", "dir/") == "2\n"
    assert run(etcdctl, "get", "--prefix", "dir/") == ""


def test_etcdctl_transaction_runs_the_branch_chosen_by_its_guard(etcdctl: list[str]) -> None:
    guarded = 'version("k") = "0"\n\nput k created\n\nget k\n\n'
    assert run(etcdctl, "txn", stdin=guarded) == "SUCCESS\n\nOK\n"
    assert run(etcdctl, "txn", stdin=guarded) == "FAILURE\n\nk\ncreated\n"


def test_etcdctl_watches_past_and_future_changes(etcdctl: list[str]) -> None:
    first = json.loads(run(etcdctl, "put", "w/a", "1", "--write-out=json"))["header"]["revision"]
    with watching(etcdctl, "--prefix", "w/", f"--rev={first}") as lines:
        assert [next(lines) for _ in range(3)] == ["PUT", "w/a", "1"]
        run(etcdctl, "put", "w/b", "2")
        run(etcdctl, "del", "w/a")
        assert [next(lines) for _ in range(6)] == ["PUT", "w/b", "2", "DELETE", "w/a", ""]


def test_etcdctl_sees_a_key_deleted_when_its_lease_expires(etcdctl: list[str]) -> None:
    """The key is deleted no earlier than the ttl, without any request to trigger it."""
    begun = time.monotonic()
    lease = run(etcdctl, "lease", "grant", "3").split()[1]
    first = json.loads(run(etcdctl, "put", "held", "x", f"--lease={lease}", "--write-out=json"))["header"]["revision"]
    with watching(etcdctl, "held", f"--rev={first}") as lines:
        assert [next(lines) for _ in range(5)] == ["PUT", "held", "x", "DELETE", "held"]
        assert time.monotonic() - begun >= 3.0
    assert "already expired" in run(etcdctl, "lease", "timetolive", lease)


def test_etcdctl_keeps_a_lease_alive_and_revokes_it(etcdctl: list[str]) -> None:
    """Revoking the lease deletes its key."""
    lease = run(etcdctl, "lease", "grant", "60").split()[1]
    run(etcdctl, "put", "held", "x", f"--lease={lease}")
    assert "attached keys([held])" in run(etcdctl, "lease", "timetolive", lease, "--keys")
    assert lease in run(etcdctl, "lease", "list")
    assert "keepalived with TTL(60)" in run(etcdctl, "lease", "keep-alive", "--once", lease)
    assert "revoked" in run(etcdctl, "lease", "revoke", lease)
    assert run(etcdctl, "get", "held") == ""


def test_etcdctl_lock_works(etcdctl: list[str]) -> None:
    """etcd's lock recipe uses leases, transactions and watches."""
    assert run(etcdctl, "lock", "mutex", "echo", "held") == "held\n"


def test_etcdctl_finds_a_healthy_member(etcdctl: list[str], endpoint: str) -> None:
    """Status, health and member list all work, and unneeded credentials are accepted."""
    (status,) = json.loads(run(etcdctl, "endpoint", "status", "--cluster", "--write-out=json"))
    assert status["Endpoint"] == f"http://{endpoint}"
    assert status["Status"]["leader"] == status["Status"]["header"]["member_id"]
    run(etcdctl, "endpoint", "health")
    assert endpoint in run(etcdctl, "member", "list")
    run(etcdctl, "--user=somebody:secret", "put", "k", "v")


def test_errors_use_etcd_wording(etcdctl: list[str]) -> None:
    """etcd's clients match on these texts."""
    assert "etcdserver: requested lease not found" in run(etcdctl, "put", "k", "v", "--lease=1234", code=1)
    revision = json.loads(run(etcdctl, "put", "k", "v", "--write-out=json"))["header"]["revision"]
    run(etcdctl, "compact", str(revision))
    compacted = "etcdserver: mvcc: required revision has been compacted"
    assert compacted in run(etcdctl, "get", "k", f"--rev={revision - 1}", code=1)
    assert compacted in run(etcdctl, "watch", "k", f"--rev={revision - 1}", code=5)


# -- etcd3 -------------------------------------------------------------------------------------------------------------

ETCD3_SCRIPT = """
import sys, etcd3
host, port = sys.argv[1].split(":")
client = etcd3.client(host=host, port=int(port))
events, cancel = client.watch_prefix("e3/")
client.put("e3/a", "1")
assert client.get("e3/a")[0] == b"1"
assert [value for value, _ in client.get_prefix("e3/")] == [b"1"]
lease = client.lease(60)
client.put("e3/leased", "2", lease=lease)
assert lease.refresh()[0].TTL == 60
assert lease.keys == [b"e3/leased"]
lease.revoke()
assert client.get("e3/leased") == (None, None)
assert client.delete("e3/a")
done, _ = client.transaction(
    compare=[client.transactions.version("e3/t") == 0], success=[client.transactions.put("e3/t", "3")], failure=[]
)
assert done
seen = [(type(event).__name__, event.key) for _, event in zip(range(5), events)]
cancel()
assert client.status().leader.name == "palm"
client.close()
print(seen)
"""


def test_etcd3_puts_watches_and_leases(endpoint: str) -> None:
    """The `etcd3` package runs in a subprocess, because it needs protobuf's pure-Python implementation."""
    done = subprocess.run(
        [sys.executable, "-c", ETCD3_SCRIPT, endpoint],
        env={**os.environ, "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip() == str(
        [
            ("PutEvent", b"e3/a"),
            ("PutEvent", b"e3/leased"),
            ("DeleteEvent", b"e3/leased"),
            ("DeleteEvent", b"e3/a"),
            ("PutEvent", b"e3/t"),
        ]
    )


# -- limits ------------------------------------------------------------------------------------------------------------


def test_value_over_the_etcd_limit_is_rejected(endpoint: str) -> None:
    """A request may have 1.5 MiB, and one far above that is not even read."""
    for size, code in ((1_572_864, grpc.StatusCode.INVALID_ARGUMENT), (2_200_000, grpc.StatusCode.RESOURCE_EXHAUSTED)):
        with pytest.raises(grpc.RpcError) as caught:
            call(endpoint, wire.PUT, wire.PutRequest(key=b"big", value=b"x" * size))
        assert caught.value.code() is code


def test_empty_operation_is_rejected_as_in_etcd(endpoint: str) -> None:
    with pytest.raises(grpc.RpcError) as caught:
        call(endpoint, wire.TXN, wire.TxnRequest(success=[wire.RequestOp()]))
    assert caught.value.details() == "etcdserver: key not found"


def test_unknown_method_is_unimplemented(endpoint: str) -> None:
    """The client gets an error instead of waiting."""
    with grpc.insecure_channel(endpoint) as channel, pytest.raises(grpc.RpcError) as caught:
        channel.unary_unary("/etcdserverpb.Maintenance/Defragment", bytes, bytes)(b"", timeout=TIMEOUT_S)
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


# -- the process -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_signal_stops_the_registry_cleanly_with_an_open_watch(number: signal.Signals) -> None:
    """The process exits promptly with 0 and frees its port. Even interpreter shutdown prints nothing on stderr."""
    with palm_registry("--port", "0", popen=subprocess.Popen) as (process, endpoint):
        with grpc.insecure_channel(endpoint) as channel:
            stub = channel.stream_stream(
                wire.WATCH.path,
                request_serializer=wire.WATCH.serialize,
                response_deserializer=wire.WATCH.response.FromString,
            )
            answers = stub(iter([wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))]))
            assert next(iter(answers)).created
            process.send_signal(number)
            assert process.wait(TIMEOUT_S) == 0
        assert process.stderr is not None and process.stderr.read() == ""
        socket.create_server(("127.0.0.1", int(endpoint.rpartition(":")[2]))).close()


def test_port_in_use_is_one_line_and_exits_with_1() -> None:
    """By default, gRPC would let two registries share a port."""
    with palm_registry("--port", "0") as (_, endpoint):
        port = endpoint.rpartition(":")[2]
        done = forked.run([*PALM, "registry", "--port", port], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stdout) == (1, "")
    expected = (
        f"palm registry: port {port} on 127.0.0.1 is in use: stop the process that uses it, or give another --port\n"
    )
    assert done.stderr == expected


@pytest.mark.skipif(not hasattr(psutil.Process, "memory_maps"), reason="psutil cannot list the loaded libraries")
def test_registry_loads_no_library_that_it_does_not_need() -> None:
    """Imports take most of the time before its first response, for which a demo waits."""
    with palm_registry("--port", "0", popen=subprocess.Popen) as (process, endpoint):
        call(endpoint, wire.PUT, wire.PutRequest(key=b"k"))
        folders = {part for loaded in psutil.Process(process.pid).memory_maps() for part in loaded.path.split("/")}
    assert "grpc" in folders and folders.isdisjoint({"aiohttp", "greenlet", "lmdb", "numpy", "yaml", "zmq"})


@in_loop
async def test_in_process_registry_frees_its_port_on_close() -> None:
    """Closing twice is harmless. A second registry can use the port only after the first has closed."""
    (port,) = free_ports(1)
    first, second, third = EmbeddedRegistry(), EmbeddedRegistry(), EmbeddedRegistry()
    assert await first.start("127.0.0.1", port) == port
    with pytest.raises(OSError, match=f"port {port} on 127.0.0.1 is in use"):
        await second.start("127.0.0.1", port)
    await second.aclose()
    await first.aclose()
    await first.aclose()
    assert await third.start("127.0.0.1", port) == port
    await third.aclose()


@in_loop
async def test_restarted_registry_reuses_no_lease_id_or_revision() -> None:
    """A client must not mistake a new lease or revision for its old one. Revisions are lower than before, as in an etcd
    that lost its data.
    """
    leases: list[int] = []
    revisions: list[int] = []
    for _ in range(2):
        registry = EmbeddedRegistry()
        client = EtcdRegistry(EtcdSettings(endpoints=(f"127.0.0.1:{await registry.start(port=0)}",)))
        for _ in range(3):
            lease = await client.grant(5)
            leases.append(lease.id)
            revisions.append(await client.put("a", b"", lease.id))
        await client.aclose()
        await registry.aclose()
    assert sorted(set(leases)) == leases
    assert sorted({*revisions}) == [*revisions[3:], *revisions[:3]]


@in_loop
async def test_close_leaves_no_tasks_from_open_calls() -> None:
    """Otherwise grpc prints a traceback for each one when the loop ends."""
    registry, before = EmbeddedRegistry(), asyncio.all_tasks()
    port = await registry.start(port=0)
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        asks = [wire.WatchRequest(create_request=wire.WatchCreateRequest(key=b"a"))]
        watches = [
            channel.stream_stream(
                wire.WATCH.path,
                request_serializer=wire.WATCH.serialize,
                response_deserializer=wire.WATCH.response.FromString,
            )(iter(asks))
            for _ in range(3)
        ]
        assert [(await asyncio.to_thread(next, iter(watch))).created for watch in watches] == [True] * 3
        await registry.aclose()
        assert asyncio.all_tasks() == before


@in_loop
async def test_bind_to_a_foreign_address_reports_the_os_error() -> None:
    with pytest.raises(OSError, match=r"cannot listen on 192\.0\.2\.1:0"):
        await EmbeddedRegistry().start("192.0.2.1", 0)


@in_loop
async def test_history_is_compacted_and_live_data_is_limited_by_a_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rewriting one key never fills the registry. New keys do, and writes work again once some are deleted."""
    monkeypatch.setattr("palm.dev_registry.registry.HISTORY_BYTES", 100_000)
    monkeypatch.setattr("palm.dev_registry.registry.QUOTA_BYTES", 500_000)
    server = EmbeddedRegistry()
    registry = EtcdRegistry(EtcdSettings(endpoints=(f"127.0.0.1:{await server.start(port=0)}",)))
    try:
        for _ in range(100):
            await registry.put("/k", bytes(20_000))
        (status,) = await registry.status()
        assert 100_000 < status.db_bytes < 300_000
        with pytest.raises(RegistryRefused, match="space exceeded"):
            for number in range(100):
                await registry.put(f"/k{number}", bytes(20_000))
        for number in range(10):
            await registry.delete(f"/k{number}")
        await registry.put("/k", b"there is room again")
    finally:
        await registry.aclose()
        await server.aclose()
