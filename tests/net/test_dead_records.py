"""A record of an instance that nobody is behind, beside a living one: clients do not wait for it."""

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
from tests.net.test_server_under_fire import Running, running_server


async def _add_record(running: Running, address: str) -> None:
    """Of one more instance, the first in the registry's order."""
    registry = EtcdRegistry(EtcdSettings(endpoints=(running.etcd,)))
    [record] = (await registry.get(instances_prefix("palm", "target"))).records
    living = decode_instance(record.key, record.value)
    assert living is not None
    peer = Peer("0" * 20 + "-j")
    await registry.put(
        instance_key("palm", "target", peer), encode_instance(replace(living, peer=peer, address=address))
    )
    await registry.aclose()


def test_a_new_client_does_not_wait_for_an_address_that_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is sent there would stay for an hour, and a message that may run once is sent to nobody else meanwhile."""
    patient = partial(TransportSettings, connect_timeout_s=3600.0)
    with running_server() as running, socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(_add_record(running, f"tcp://127.0.0.1:{silent.getsockname()[1]}"))
        monkeypatch.setattr("palm.net.zmq.transport.TransportSettings", patient)
        with Client(running.etcd, timeout=20) as client:
            job = client.job([b"here"], ["target.echo"], at_most_once=True)
            assert list(client.submit(job, timeout=20)) == [b"here"]


def test_a_client_that_closes_does_not_wait_for_an_address_that_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is given an hour for its last words to those who have never answered."""

    async def call(etcd: str) -> bytes:
        async with asyncio.timeout(20), AsyncClient(etcd, timeout=20) as client:
            return await client.call("target.echo", b"here")

    patient = partial(TransportSettings, connect_timeout_s=3600.0)
    with running_server() as running, socket.create_server(("127.0.0.1", 0)) as silent:
        asyncio.run(_add_record(running, f"tcp://127.0.0.1:{silent.getsockname()[1]}"))
        monkeypatch.setattr("palm.net.zmq.transport.TransportSettings", patient)
        monkeypatch.setattr(ClientEngine.aclose, "__defaults__", (3600.0,))
        monkeypatch.setattr("palm.client.aclient.CLOSED_S", 3600.0)
        assert asyncio.run(call(running.etcd)) == b"here"
