"""What nested pydantic models cost if they leave fields unset, for which PALM adds marks to their JSON."""

from __future__ import annotations

from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from time import perf_counter, process_time

from pydantic import BaseModel

import palm
from bench.figures import Figure, among, by_system
from bench.processes import Fleet, ask


class Request(BaseModel):
    id: int


class Item(BaseModel):
    name: str
    quantity: int = 1
    size: str = "medium"
    is_wrapped: bool = False


class Cart(BaseModel):
    id: int
    coupon: str | None = None
    items: list[Item] = []


class Offer(Cart):
    discount: Decimal = Decimal(0)


class Carts(palm.RegisteredServer):
    def flat(self, request: Request) -> Request:
        return request

    def nested(self, request: Request) -> Offer:
        return Offer(id=request.id, items=[Item(name="tea"), Item(name="milk")])

    def echo(self, cart: Cart) -> Cart:
        return cart


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    with Fleet() as fleet:
        etcd = fleet.registry()
        fleet.server("carts", etcd, f"{__name__}:Carts")
        ask("bench.client:instances", etcd=etcd, server="carts", count=1)

        start = partial(fleet.rounds, f"{__name__}:call_costs", etcd=etcd, calls=1 if smoke else 30)
        systems = {"PALM": start(sets_all=False), "all fields set": start(sets_all=True)}
        unit = "ms of the client's CPU per call with 1,000 items"
        yield among("pydantic_unset", unit, by_system(rounds, systems), "all fields set", "at most", 3)

        start = partial(fleet.rounds, f"{__name__}:rates", etcd=etcd, messages=100 if smoke else 50_000)
        systems = {"PALM": start(route="carts.nested"), "flat model": start(route="carts.flat")}
        yield among("pydantic_nested", "messages/s", by_system(rounds, systems), "flat model", "at least", 0.15)


def call_costs(etcd: str, calls: int, sets_all: bool) -> Iterator[float]:
    """Yield the client's CPU time (ms) for sending and receiving a large cart."""
    cart = Cart(id=1, items=[Item(name=f"item {number}") for number in range(1000)])
    cart = Cart(**cart.model_dump()) if sets_all else cart
    with palm.Client(etcd) as client:
        echoed = client.call("carts.echo", cart, returns=Cart)
        assert echoed.model_dump(exclude_unset=True) == cart.model_dump(exclude_unset=True), "the cart has changed"
        while True:
            begin_s = process_time()
            for _ in range(calls):
                client.call("carts.echo", cart, returns=Cart)
            yield (process_time() - begin_s) / calls * 1e3


def rates(etcd: str, route: str, messages: int) -> Iterator[float]:
    """Yield the messages per second of one job after another. The client sends and receives bytes."""
    payloads = [b'{"id":%d}' % number for number in range(messages)]
    with palm.Client(etcd) as client:
        client.call(route, payloads[0])
        while True:
            begin_s = perf_counter()
            results = list(client.map(payloads, route))
            took_s = perf_counter() - begin_s
            assert len(set(results)) == messages, "wrong results"
            yield messages / took_s
