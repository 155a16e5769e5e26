"""A caller whose link is slower than the server gets every result, and no message runs twice."""

from __future__ import annotations

import asyncio
import socket

import pytest

from palm import Client
from palm.dev_registry.registry import EmbeddedRegistry
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.net.host import NetHost
from palm.net.zmq import send_backlog
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.runtime.server_instance import ServerInstance
from tests.support.peer_id import new_peer
from tests.support.proxy import LinkProxy

COUNT = 30
RESULT = bytes(1_000_000)


def test_slow_caller_gets_every_result_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """30 MB cross a 10 MB/s link, while a stalled backlog of more than 1 MiB is returned to the server."""
    monkeypatch.setattr(send_backlog, "STALLED_QUEUE_BYTES", 1 << 20)
    monkeypatch.setattr(send_backlog, "TRACKED_PARTS", 1024)
    monkeypatch.setattr(send_backlog, "STALLED_AFTER_NS", 10_000_000)
    ran: list[bytes] = []

    async def large(message: bytes) -> bytes:
        ran.append(message)
        await asyncio.sleep(0.02 * int(message))  # otherwise all results are produced before any can be returned
        return RESULT

    def call(etcd: str) -> list[bytes]:
        with Client(etcd, timeout=60) as client:
            return list(client.map([b"%d" % number for number in range(COUNT)], "slow.large"))

    async def run() -> None:
        registry = EmbeddedRegistry()
        etcd = f"127.0.0.1:{await registry.start('127.0.0.1', 0)}"
        with socket.create_server(("127.0.0.1", 0)) as held:
            port = held.getsockname()[1]
        proxy = LinkProxy(f"127.0.0.1:{port}")
        proxy.rate = 10_000_000
        proxy.start()
        transport = ZmqTransport(new_peer(), TransportSettings(bind_port=port, advertise_host=proxy.endpoint))
        host = NetHost("here", transport, EtcdRegistry(EtcdSettings(endpoints=(etcd,))))
        serving = ServerInstance(host, "slow", {"large": large})
        await serving.start()
        assert await asyncio.to_thread(call, etcd) == [RESULT] * COUNT
        assert len(ran) == COUNT and transport.counters.unread_frames > 0
        await serving.aclose()
        await proxy.aclose()
        await registry.aclose()

    asyncio.run(run())
