"""Clients do not wait for a stale registry record when a live instance is also registered."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace
from functools import partial

import pytest

from palm import AsyncClient, Client
from palm.core.message import Peer
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.net.zmq.options import TransportSettings
from palm.runtime.client.engine import ClientEngine
from palm.wire.record import decode_instance, encode_instance, instance_key, instances_prefix
from tests.net.test_server_bad_frames import RunningServer, running_server


async def _add_record(running: RunningServer, address: str) -> None:
    """Register a stale record that sorts first in the registry."""
    registry = EtcdRegistry(EtcdSettings(endpoints=(running.etcd,)))
    [record] = (await registry.get(instances_prefix("palm", "target"))).records
    live_record = decode_instance(record.key, record.value)
    assert live_record is not None
    peer = Peer("0" * 20 + "-j")
    await registry.put(
        instance_key("palm", "target", peer), encode_instance(replace(live_record, peer=peer, address=address))
    )
    await registry.aclose()


def test_new_client_does_not_wait_for_a_silent_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Frames for that address would be held for an hour, during which an at-most-once message cannot go elsewhere."""
    long_timeouts = partial(TransportSettings, connect_timeout_s=3600.0)
    with running_server() as running, socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(_add_record(running, f"tcp://127.0.0.1:{silent.getsockname()[1]}"))
        monkeypatch.setattr("palm.net.zmq.transport.TransportSettings", long_timeouts)
        with Client(running.etcd, timeout=20) as client:
            job = client.job([b"here"], ["target.echo"], at_most_once=True)
            assert list(client.submit(job, timeout=20)) == [b"here"]


def test_closing_client_does_not_wait_for_a_silent_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """The close timeout is set to an hour, so flushing to a peer that never answered would hang the test."""

    async def call(etcd: str) -> bytes:
        async with asyncio.timeout(20), AsyncClient(etcd, timeout=20) as client:
            return await client.call("target.echo", b"here")

    long_timeouts = partial(TransportSettings, connect_timeout_s=3600.0)
    with running_server() as running, socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(_add_record(running, f"tcp://127.0.0.1:{silent.getsockname()[1]}"))
        monkeypatch.setattr("palm.net.zmq.transport.TransportSettings", long_timeouts)
        monkeypatch.setattr(ClientEngine.aclose, "__defaults__", (3600.0,))
        monkeypatch.setattr("palm.client.aclient.CLOSE_TIMEOUT_S", 3600.0)
        assert asyncio.run(call(running.etcd)) == b"here"
