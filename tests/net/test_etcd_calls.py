"""Calls to a real etcd when connections or members fail: rules 6 to 9 and 11 to 14 of docs/internals/registry.md."""

from __future__ import annotations

import asyncio
import gc
import os
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import pytest

from palm.errors import (
    Indefinite,
    LeaseLost,
    RegistryError,
    RegistryRefused,
    RegistryTimeout,
    RegistryUnavailable,
)
from palm.net.etcd.registry import EtcdRegistry, EtcdSettings
from palm.ports.registry import Put, Revision
from palm.runtime.etcd import endpoints as failover
from palm.runtime.registry.quota import quota_warning
from tests.support.aio import in_loop, until
from tests.support.etcd import NEWEST_IN_CI, PATIENT_S, Cluster, etcd, free_ports
from tests.support.etcd_timing import opened, timeout_of, without_backoff
from tests.support.proxy import Proxy, proxy_to

PREFIX = "/palm/"
GRPC_NOTICES_S = 14.0  # when gRPC's pings detect a dead connection; anything faster is our own deadline


@pytest.fixture(scope="module", params=NEWEST_IN_CI)
def one(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A shared single-member etcd. Tests must not stop or compact it."""
    with etcd(request.param) as cluster:
        yield cluster


@pytest.fixture
def proxy(one: Cluster) -> Iterator[Proxy]:
    with proxy_to(one.endpoints[0]) as proxy:
        yield proxy


@in_loop
async def test_short_timeout_does_not_close_the_connection(one: Cluster, proxy: Proxy, monkeypatch) -> None:
    """Only the call with the 0.1 s timeout fails, because other calls may be using the connection."""
    assert failover.MIN_SILENCE_NS > 2 * 10**8
    monkeypatch.setattr(failover, "MIN_SILENCE_NS", PATIENT_S * 10**9)  # a busy machine notices the timeout late
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
        await registry.get(PREFIX)
        before = proxy.connections
        proxy.stall()
        with pytest.raises(RegistryTimeout), timeout_of(registry, 0.1):
            await registry.get(PREFIX)
        proxy.resume()
        await registry.get(PREFIX)
    assert proxy.connections == before


@in_loop
async def test_rule_06_discarding_a_channel_does_not_cancel_pending_calls(one: Cluster, proxy: Proxy) -> None:
    """When a watch detects a dead connection, a call waiting on it continues on the new one."""
    async with opened(one.settings(endpoints=(proxy.endpoint,), probe_s=0.3, timeout_s=8)) as registry:
        watch = registry.watch(PREFIX, Revision(0))
        await registry.put(PREFIX + "k", b"")
        await anext(watch)
        proxy.stall(new_too=False)
        await registry.put(PREFIX + "k", b"late")
    assert proxy.connections >= 2


@in_loop
async def test_rule_06_task_cancellation_propagates(one: Cluster, proxy: Proxy) -> None:
    """A cancelled task ends as cancelled at once, and can still use the registry to clean up."""
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
        lease = await registry.grant(60)
        started, cleaned = asyncio.Event(), asyncio.Event()

        async def work() -> None:
            started.set()
            try:
                await registry.get(PREFIX)
            finally:
                await registry.revoke(lease.id)
                cleaned.set()

        proxy.stall()
        task = asyncio.create_task(work())
        await started.wait()
        await until(lambda: _true(proxy.held_bytes > 0), within_s=20)
        task.cancel()
        proxy.resume()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert cleaned.is_set()


async def _true(value: bool) -> bool:
    return value


@in_loop
async def test_rule_06_cleanup_in_a_cancelled_task_survives_a_dead_connection(one: Cluster, proxy: Proxy) -> None:
    """Discarding the channel during the cleanup call is not mistaken for a second cancellation."""
    async with opened(one.settings(endpoints=(proxy.endpoint,), probe_s=0.3, timeout_s=8)) as registry:
        watch = registry.watch(PREFIX, Revision(0))
        await registry.put(PREFIX + "k", b"")
        await anext(watch)
        started, cleaned = asyncio.Event(), asyncio.Event()

        async def work() -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                proxy.stall(new_too=False)
                await registry.put(PREFIX + "k", b"cleaned up")
                cleaned.set()

        task = asyncio.create_task(work())
        await started.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert cleaned.is_set()
    assert proxy.connections >= 2


@in_loop
async def test_rule_07_every_call_has_a_deadline(one: Cluster, proxy: Proxy) -> None:
    """On a dead connection, each operation fails within its timeout with an indefinite error."""
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
        lease = await registry.grant(4)
        calls: dict[str, Callable[[], Coroutine[Any, Any, object]]] = {
            "get": lambda: registry.get(PREFIX),
            "put": lambda: registry.put(PREFIX + "k", b""),
            "delete": lambda: registry.delete(PREFIX + "k"),
            "grant": lambda: registry.grant(5),
            "keep_alive": lambda: registry.keep_alive(lease.id),
            "revoke": lambda: registry.revoke(lease.id),
            "transact": lambda: registry.transact([], []),
        }
        proxy.stall()
        for name, call in calls.items():
            started_at = time.monotonic()
            with pytest.raises(RegistryError) as caught, timeout_of(registry, 0.6):
                await call()
            assert 0.5 < time.monotonic() - started_at < GRPC_NOTICES_S - 2, name
            assert not caught.value.definite, name


async def lose_response(call: Awaitable[object], proxy: Proxy, is_applied: Callable[[], Awaitable[bool]]) -> None:
    """Make a call, and cut its connection once etcd has applied it."""
    proxy.hold_answers()
    task = asyncio.ensure_future(call)
    await until(is_applied, PATIENT_S)
    assert not task.done()
    proxy.cut()
    await task


async def _exists(registry: EtcdRegistry, key: str) -> bool:
    return bool((await registry.get(key)).records)


@in_loop
async def test_rule_07_transaction_with_a_lost_response_is_indefinite(one: Cluster, proxy: Proxy) -> None:
    """The transaction is applied once, and the error says that it may have been applied."""
    key = PREFIX + "t"
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry, opened(one.settings()) as direct:
        await registry.get(PREFIX)
        with pytest.raises(Indefinite, match="may have been applied"):
            call = registry.transact([], [Put(key=key, value=b"mine")])
            await lose_response(call, proxy, lambda: _exists(direct, key))
        (record,) = (await registry.get(key)).records
        assert (record.value, record.version) == (b"mine", 1)


@in_loop
async def test_rule_07_put_with_a_lost_response_is_retried(one: Cluster, proxy: Proxy) -> None:
    """The caller sees no error, and the key has two versions."""
    key = PREFIX + "p"
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry, opened(one.settings()) as direct:
        await registry.get(PREFIX)
        await lose_response(registry.put(key, b""), proxy, lambda: _exists(direct, key))
        (record,) = (await registry.get(key)).records
        assert record.version == 2


@in_loop
async def test_rule_07_revoke_with_a_lost_response_succeeds(one: Cluster, proxy: Proxy) -> None:
    """The retry finds no lease, because the first attempt revoked it."""

    async def is_revoked() -> bool:
        try:
            await direct.keep_alive(lease.id)
        except LeaseLost:
            return True
        return False

    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry, opened(one.settings()) as direct:
        lease = await registry.grant(600)
        await lose_response(registry.revoke(lease.id), proxy, is_revoked)


@in_loop
async def test_rule_07_unsent_transaction_fails_definitely() -> None:
    """With nothing listening, the transaction cannot have been applied, so the error is not `Indefinite`."""
    (port,) = free_ports(1)
    with without_backoff(), pytest.raises(RegistryUnavailable):
        async with opened(EtcdSettings(endpoints=(f"127.0.0.1:{port}",), timeout_s=PATIENT_S)) as registry:
            await registry.transact([], [Put(key=PREFIX + "k", value=b"")])


@in_loop
async def test_rule_08_calls_fail_over() -> None:
    """Every call succeeds while one of three members is killed or frozen."""
    with etcd(members=3) as cluster:
        async with opened(cluster.settings()) as registry:
            for member in cluster.members:
                member.kill()
                await _serves(registry, 12)
                await asyncio.to_thread(member.restart)
                member.freeze()
                await _serves(registry, 12)
                member.thaw()
                await asyncio.to_thread(member.wait_ready)


async def _serves(registry: EtcdRegistry, puts: int) -> None:
    """Check that each put succeeds within one call's deadline, even during an election."""
    for number in range(puts):
        await registry.put(f"{PREFIX}{number}", b"")


@in_loop
async def test_rule_09_renewal_times_out_after_a_quarter_of_the_ttl(one: Cluster, proxy: Proxy) -> None:
    """This limit applies regardless of `timeout_s`."""
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
        other, lease = await registry.grant(600), await registry.grant(4)
        assert await registry.keep_alive(other.id) == 600  # opens the stream for renewals
        proxy.stall()
        started_at = time.monotonic()
        with pytest.raises(RegistryError):
            await registry.keep_alive(lease.id)
        assert 0.9 < time.monotonic() - started_at < GRPC_NOTICES_S - 2


@in_loop
async def test_rule_09_renewal_does_not_hang_when_its_channel_is_closed(one: Cluster, proxy: Proxy) -> None:
    """If another call discards the channel as the renewal starts, grpc never wakes the pending write."""

    async def close_after(moment: int) -> None:
        async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
            lease = await registry.grant(4)
            links = registry.calls.endpoints
            link = links.current
            renewal = asyncio.ensure_future(registry.keep_alive(lease.id))
            for _ in range(moment):
                await asyncio.sleep(0)
            await links.discard(link)
            done, _ = await asyncio.wait({renewal}, timeout=60)
            assert done, f"the renewal hangs, as its channel was closed {moment} loop iterations after it began"
            assert renewal.exception() is None or isinstance(renewal.exception(), RegistryError)

    await asyncio.gather(*map(close_after, range(40)))


@in_loop
async def test_rule_09_renewal_is_sent_in_one_loop_iteration(one: Cluster) -> None:
    """A busy loop on a busy machine iterates only a few times per lease. Concurrent renewals use a stream each, and one
    stream stays open.
    """
    member = one.members[0]
    async with opened(one.settings()) as registry:
        lease = await registry.grant(60)
        assert await asyncio.gather(*[registry.keep_alive(lease.id) for _ in range(2)]) == [60, 60]
        received = member.calls("LeaseKeepAlive", "msg_received")
        renewal = asyncio.ensure_future(registry.keep_alive(lease.id))
        await asyncio.sleep(0)
        end = time.monotonic() + 10
        while member.calls("LeaseKeepAlive", "msg_received") == received:  # this blocks the event loop
            assert time.monotonic() < end, "the request waits for the loop"
            time.sleep(0.01)
        assert await renewal == 60


@in_loop
async def test_rule_09_busy_loop_does_not_miss_a_renewal_response(one: Cluster) -> None:
    """Each loop iteration lasts a whole timeout. The response arrives in the first, but takes several more to
    process.
    """
    async with opened(one.settings()) as other, opened(one.settings()) as registry:
        lease = await other.grant(60)
        await registry.get(PREFIX)

        async def hold() -> None:
            while True:
                time.sleep(0.15)
                await asyncio.sleep(0)

        busy = asyncio.ensure_future(hold())
        try:
            with timeout_of(registry, 0.15):
                assert await registry.keep_alive(lease.id) == 60
        finally:
            busy.cancel()


@in_loop
async def test_rule_09_renewals_rotate_through_the_endpoints(one: Cluster, proxy: Proxy) -> None:
    """If an endpoint fails, the next one renews within the same call, and is tried first afterwards."""
    with proxy_to(one.endpoints[0]) as other:
        async with opened(one.settings(endpoints=(proxy.endpoint, other.endpoint))) as registry:
            lease = await registry.grant(600)
            first, second = (proxy, other) if proxy.connections else (other, proxy)
            first.cut(refuse=True)
            assert await registry.keep_alive(lease.id) == 600
            first.resume()
            sent_bytes = second.bytes_to_server
            assert await registry.keep_alive(lease.id) == 600
            assert second.bytes_to_server > sent_bytes and registry.calls.endpoints.current.name == second.endpoint


@in_loop
async def test_rule_11_large_listings_are_paginated(one: Cluster) -> None:
    """A page over 16 MiB is requested again in smaller parts."""
    async with opened(one.settings()) as registry:
        for at in range(0, 900, 30):
            puts = [Put(key=f"{PREFIX}large/{number:04}", value=b"x" * 25_000) for number in range(at, at + 30)]
            await registry.transact([], puts)
        records = (await registry.get(PREFIX + "large/")).records
        assert [record.key for record in records] == [f"{PREFIX}large/{number:04}" for number in range(900)]
        assert sum(len(record.value) for record in records) > 16 * 2**20


@in_loop
async def test_rule_12_listings_are_linearizable() -> None:
    """A write confirmed by one member appears in the next listing from any other, which anti-entropy relies on."""
    with etcd(members=3) as cluster:
        async with (
            opened(cluster.settings(endpoints=cluster.endpoints[:1])) as writer,
            opened(cluster.settings(endpoints=cluster.endpoints[1:2])) as one,
            opened(cluster.settings(endpoints=cluster.endpoints[2:])) as two,
        ):
            for number in range(50):
                revision = await writer.put(PREFIX + "k", str(number).encode())
                for reader in (one, two):
                    listing = await reader.get(PREFIX)
                    assert (listing.records[0].mod_revision, listing.revision) == (revision, revision)


@in_loop
async def test_rule_13_use_after_fork_is_rejected(one: Cluster) -> None:
    """The error recommends spawning, and the parent's registry keeps working."""
    async with opened(one.settings()) as registry:
        await registry.get(PREFIX)
        reads, writes = os.pipe()
        child = os.fork()
        if child == 0:
            text = b"served"
            try:
                registry.get(PREFIX).send(None)
            except RegistryRefused as error:
                text = str(error).encode()
            finally:
                os.write(writes, text)
                os._exit(0)
        os.waitpid(child, 0)
        assert b"spawn" in os.read(reads, 1000)
        os.close(reads)
        os.close(writes)
        await registry.get(PREFIX)


@in_loop
async def test_rule_13_calls_succeed_after_etcd_restarts() -> None:
    """A five-second outage makes grpc back off. The next test checks how quickly it reconnects."""
    with etcd() as cluster:
        async with opened(cluster.settings()) as registry:
            await registry.put(PREFIX + "k", b"")
            (member,) = cluster.members
            member.kill()
            for _ in range(5):
                with timeout_of(registry, 1):
                    assert not await _answered(registry)
            await asyncio.to_thread(member.restart)
            await registry.get(PREFIX)


@in_loop
async def test_rule_13_reconnection_is_attempted_every_two_seconds() -> None:
    """The pause stays bounded however long etcd is down, while grpc's default backoff grows to minutes."""
    with proxy_to("127.0.0.1:9") as proxy:
        proxy.cut(refuse=True)
        async with opened(EtcdSettings(endpoints=(proxy.endpoint,), timeout_s=1.0)) as registry:
            asking = asyncio.create_task(_request_forever(registry))
            pauses: list[float] = []
            while sum(pauses) < 10:
                tried, polls = proxy.connections, 0
                while proxy.connections == tried:
                    await asyncio.sleep(0.1)
                    polls += 1
                pauses.append(polls * 0.1)  # this leaves out the time during which the machine did not run the test
            asking.cancel()
            await asyncio.wait({asking})
    assert max(pauses) < 4.5, pauses  # with grpc's default, a pause in the first ten seconds exceeds 4.9 s


async def _request_forever(registry: EtcdRegistry) -> None:
    while True:
        await _answered(registry)


async def _answered(registry: EtcdRegistry) -> bool:
    try:
        await registry.get(PREFIX)
    except (RegistryTimeout, RegistryUnavailable):
        return False
    return True


@in_loop
async def test_rule_14_unavailable_error_explains_attempts_and_fix() -> None:
    """One error, raised within the deadline, lists each endpoint with its cause, the operation, the timeout and the
    fix.
    """
    endpoints = tuple(f"127.0.0.1:{port}" for port in free_ports(2))
    with without_backoff(), pytest.raises(RegistryUnavailable) as caught:
        async with opened(EtcdSettings(endpoints=endpoints, timeout_s=PATIENT_S)) as registry:
            await registry.put(PREFIX + "k", b"")
    text = str(caught.value)
    for endpoint in endpoints:
        assert f"{endpoint} (connection refused)" in text
    assert "Put" in text
    assert f"within {PATIENT_S:.1f} s" in text
    assert "PALM_ETCD" in text and "palm run" in text
    assert len(text) < 400


@in_loop
async def test_rule_14_silent_endpoint_raises_timeout(one: Cluster, proxy: Proxy) -> None:
    """An endpoint that accepts connections but does not answer gets a different error and fix than one that refuses
    them.
    """
    async with opened(one.settings(endpoints=(proxy.endpoint,))) as registry:
        await registry.get(PREFIX)
        proxy.stall()
        message = f"Put within 0.6 s.*{proxy.endpoint} .no answer.*check its quorum"
        with pytest.raises(RegistryTimeout, match=message), timeout_of(registry, 0.6):
            await registry.put(PREFIX + "k", b"")


@in_loop
async def test_rule_14_oversized_value_error_names_the_limit(one: Cluster) -> None:
    """The error names the endpoint, the operation and the etcd option."""
    async with opened(one.settings()) as registry:
        with pytest.raises(RegistryRefused, match=f"{one.endpoints[0]} refused Put .*--max-request-bytes"):
            await registry.put(PREFIX + "k", b"x" * 1_600_000)


@in_loop
async def test_full_etcd_rejects_writes_and_names_the_fix() -> None:
    """NOSPACE is a definite error. Reads and renewals keep working."""
    with etcd(flags=[f"--quota-backend-bytes={2 * 2**20}"]) as cluster:
        async with opened(cluster.settings()) as registry:
            lease = await registry.grant(60)
            with pytest.raises(RegistryRefused, match="--quota-backend-bytes"):
                # etcd updates its size when it commits a batch, 0.1 s late, so more than 20 puts may succeed.
                for number in range(3000):
                    await registry.put(f"{PREFIX}{number}", b"x" * 100_000)
            assert await registry.keep_alive(lease.id) == 60
            assert (await registry.get(PREFIX)).records
            assert "of 2 MiB" in quota_warning(await registry.usage())


@in_loop
async def test_closed_registry_rejects_calls(one: Cluster) -> None:
    """Closing twice is harmless."""
    registry = EtcdRegistry(one.settings())
    await registry.get(PREFIX)
    await registry.aclose()
    await registry.aclose()
    with pytest.raises(RegistryUnavailable, match="closed"):
        await registry.get(PREFIX)


@in_loop
async def test_non_utf8_keys_can_be_listed_and_deleted(one: Cluster) -> None:
    """A binary key written by another program must not break a listing."""
    await asyncio.to_thread(one.etcdctl, "put", b"/palm/bad\xff".decode("utf-8", "surrogateescape"), "value")
    async with opened(one.settings()) as registry:
        (record,) = (await registry.get("/palm/bad")).records
        assert record.key == "/palm/bad\udcff"
        assert await registry.delete(record.key) == 1


@in_loop
async def test_status_reports_each_member(one: Cluster) -> None:
    """A live member reports its version and leader, and an unreachable one reports the cause."""
    (port,) = free_ports(1)
    with without_backoff():
        async with opened(one.settings(endpoints=(*one.endpoints, f"127.0.0.1:{port}"))) as registry:
            up, down = await registry.status()
    assert up.version.startswith("3.")
    assert up.member_id == up.leader_id != 0
    assert not up.problem
    assert "connection refused" in down.problem


@in_loop
async def test_one_channel_is_kept_until_the_registry_closes(one: Cluster) -> None:
    """Without any, gRPC could shut down under the event loop. After the end, it must be free to, for forks."""
    channels: weakref.WeakSet[object] = weakref.WeakSet()
    async with opened(EtcdSettings(endpoints=tuple(one.endpoints))) as registry:
        endpoints = registry.calls.endpoints
        for _ in range(2):
            channels.add(endpoints.current.connection._channel)
            await endpoints.discard(endpoints.current)
        gc.collect()
        assert len(channels) == 1
    gc.collect()
    assert not channels
