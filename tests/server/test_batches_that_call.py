"""A batch function's nested calls work with every mix of its callers' time limits."""

from __future__ import annotations

import asyncio
from itertools import product

import pytest

import palm
from palm.testing import Simulation

LIMITS = ({}, {"timeout": 5}, {"deadline": 5})


class Shop(palm.RegisteredServer):
    @palm.function(batch=4)
    def plain(self, payloads):
        return [self.call("stock.echo", payload) for payload in payloads]

    @palm.function(batch=4)
    async def awaits(self, payloads):
        return [await self.acall("stock.echo", payload) for payload in payloads]

    @palm.function(batch=4, process=True)
    def in_child(self, payloads):
        return self.plain(payloads)

    def echo(self, payload):
        return payload


class ShopWithMiddleware(Shop):
    @palm.middleware
    def around(self, call):
        yield


@pytest.mark.parametrize("server", [Shop, ShopWithMiddleware])
@pytest.mark.parametrize("function", ["plain", "awaits", "in_child"])
def test_batch_makes_its_calls(server: type, function: str) -> None:
    async def in_job(payload):
        [result] = [result async for result in client.map([payload], f"shop.{function}")]
        return result

    async def call_together(first, second):
        calls = client.call(f"shop.{function}", b"1", **first), client.call(f"shop.{function}", b"2", **second)
        return await asyncio.gather(*calls, in_job(b"3"))

    with Simulation(seed=1) as sim:
        sim.serve(server, name="shop")
        sim.serve(Shop, name="stock")
        client = sim.async_client()
        for limits in product(LIMITS, repeat=2):
            assert sim.complete(call_together(*limits)) == [b"1", b"2", b"3"]
