"""The transport's conformance suite on ZeroMQ."""

from __future__ import annotations

import asyncio

import pytest

from tests.conformance.ports.transport import CHECKS, Check
from tests.conformance.ports.transport_guards import CHECKS as GUARD_CHECKS
from tests.conformance.ports.transport_guards import GuardCheck
from tests.support.zmq_world import ZmqWorld


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_zeromq_transport_conforms_to_the_port(check: Check) -> None:

    async def run() -> None:
        async with ZmqWorld() as world:
            await check(world)

    asyncio.run(run())


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_guarded_zeromq_transport_conforms_to_the_port(check: Check) -> None:
    """Every member authenticates, and accepts only other members."""

    async def run() -> None:
        async with ZmqWorld(guarded=True) as world:
            await check(world)

    asyncio.run(run())


@pytest.mark.conformance
@pytest.mark.parametrize("check", GUARD_CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_zeromq_transport_rejects_outsiders(check: GuardCheck) -> None:
    """Each check of `tests.conformance.ports.transport_guards` holds on real sockets."""

    async def run() -> None:
        async with ZmqWorld(guarded=True) as world:
            await check(world)

    asyncio.run(run())
