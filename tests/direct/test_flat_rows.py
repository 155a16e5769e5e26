"""Flat rows skip JSON in the simulator as they do in production."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from uuid import UUID

import pyarrow.parquet
import pytest

import palm
from palm import Files
from palm.direct.worker import outputs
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


@dataclass
class Parcel:
    id: UUID
    price: Decimal | None
    labels: list[str]


class Packing(palm.RegisteredServer):
    max_payload_bytes = 2 << 20

    @palm.rpc
    def pack(self, count: int, price: Decimal | None = None, size: int = 1) -> Iterator[Parcel]:
        for number in range(count):
            yield Parcel(UUID(int=number), price, ["x" * size])


class GuardedPacking(Packing):
    @palm.middleware
    def refuse(self, call):
        raise PermissionError("closed")


def run_packing(sim, server, *files):
    sim.serve(server, name="shop", allow_files=[sim.folder])
    for number, rows in enumerate(files):
        (sim.folder / f"{number}.csv").write_text(f"count,price,size\n{rows}")
    into = Files(sim.folder / "out/{id}.parquet")
    return sim.client().run("job", Files(sim.folder / "*.csv"), "shop.pack", into=into, direct=True)


def test_yielded_results_skip_json_once_the_schema_is_settled(sim, monkeypatch):
    encoded = []
    encode_cells = outputs.encode_cells
    monkeypatch.setattr(outputs, "BATCH_ROWS", 1)
    monkeypatch.setattr(outputs, "encode_cells", lambda *given: encoded.extend(given[1]) or encode_cells(*given))

    run_packing(sim, Packing, "1,1.5,\n", "2,,\n0,,\nmany,,\n1,2.5,2\n")

    table = pyarrow.parquet.read_table(sim.folder / "out")
    assert table["price"].to_pylist() == [1.5, None, None, 2.5]
    assert encoded == [UUID(int=0), Decimal("1.5"), ["x"]]


def test_flat_results_keep_the_limits_on_their_number_and_size(sim):
    run = run_packing(sim, Packing, "300,,\n65537,,\n1,,3000000\n")

    too_many, too_large = (str(failure.error) for failure in run.failures())
    assert "more than 65536 results" in too_many and "over the limit" in too_large
    ids = pyarrow.parquet.read_table(sim.folder / "out")["id"].to_pylist()
    assert list(map(str, ids)) == [str(UUID(int=number)) for number in range(300)]


def test_middleware_runs_for_flat_rows(sim):
    [failure] = run_packing(sim, GuardedPacking, "1,,\n").failures()

    assert "closed" in str(failure.error)
