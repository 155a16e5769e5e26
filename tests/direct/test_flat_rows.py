"""Flat rows skip JSON in the simulator as they do in production."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import palm
from palm import Files
from tests.direct.test_direct_jobs import rows_in, write_orders


@dataclass
class Order:
    id: int
    customer: str


class Shop(palm.RegisteredServer):
    def bill(self, order: Order) -> Order:
        if order.id == 3:
            raise ValueError("unlucky")
        return Order(order.id, self.message.id.rpartition(":")[2])


class Totals(palm.MapReduceServer):
    def map(self, order: Order) -> Iterator[tuple[str, int]]:
        yield order.customer, 1

    def bill(self, left: int, right: int) -> int:
        return left + right


def test_flat_rows_keep_their_ids_failures_and_simulated_time(sim):
    sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=0.5)
    source = write_orders(sim.folder / "in.csv", 6)

    run = sim.client().run("job", source, "shop.bill", into=Files(sim.folder / "out/{id}.jsonl"), direct=True)

    assert rows_in(sim.folder / "out") == [{"id": id, "customer": str(id + 2)} for id in (0, 1, 2, 4, 5)]
    [failure] = run.failures()
    assert "unlucky" in str(failure.error)
    assert sim.count("handling") == 6 and sim.now >= 3


@pytest.mark.parametrize("server", [Shop, Totals])
def test_flat_rows_are_never_encoded(sim, server):
    """The timeline shows what each call received, which would otherwise be JSON."""
    sim.serve(server, name="shop", allow_files=[sim.folder])
    source = write_orders(sim.folder / "in.csv", 3)

    sim.client().run("job", source, "shop.bill", into=Files(sim.folder / "out/{id}.jsonl"), direct=True)

    payloads = [execution.payload for execution in sim.timeline.executions if "customer" in execution.payload]
    assert payloads == [f"Order(id={id}, customer='c{id}')" for id in range(3)]
