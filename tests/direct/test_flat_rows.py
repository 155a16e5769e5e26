"""Flat rows skip JSON in the simulator as they do in production."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from itertools import cycle
from textwrap import indent
from uuid import UUID

import pyarrow.parquet
import pytest

import palm
from palm import Files
from palm.direct.worker import attempt, block_size, flat_rows, outputs, ranges
from palm.payloads import flat_types
from palm.runtime.client.observer import observe
from palm.runtime.scheduler import Scheduler
from tests.direct.fast_path import take_fast_path
from tests.direct.test_direct_jobs import rows_in, write_orders
from tests.direct.test_interrupting import interrupt
from tests.direct.test_monitoring import watch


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

    run = sim.client().run(
        "job", source, "shop.bill", into=Files(sim.folder / "out/{id}.jsonl"), direct=True, max_failures=None
    )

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


@dataclass
class Shipment:
    count: int
    price: str
    size: int


class Packing(palm.RegisteredServer):
    max_payload_bytes = 2 << 20

    def pack(self, shipment: Shipment) -> Iterator[Parcel]:
        for number in range(shipment.count):
            yield Parcel(UUID(int=number), Decimal(shipment.price) if shipment.price else None, ["x" * shipment.size])


class GuardedPacking(Packing):
    @palm.middleware
    def refuse(self, call):
        raise PermissionError("closed")


def run_packing(sim, server, *files):
    sim.serve(server, name="shop", allow_files=[sim.folder])
    for number, rows in enumerate(files):
        (sim.folder / f"{number}.csv").write_text(f"count,price,size\n{rows}")
    into = Files(sim.folder / "out/{id}.parquet")
    return sim.client().run("job", Files(sim.folder / "*.csv"), "shop.pack", into=into, direct=True, max_failures=None)


def test_yielded_results_skip_json_once_the_schema_is_settled(sim, monkeypatch):
    encoded = []
    encode_cells = outputs.encode_cells
    monkeypatch.setattr(outputs, "BATCH_ROWS", 1)
    monkeypatch.setattr(outputs, "encode_cells", lambda *given: encoded.extend(given[1]) or encode_cells(*given))

    run_packing(sim, Packing, "1,1.5,1\n", "2,,1\n0,,1\n1,2.5,2\n")

    table = pyarrow.parquet.read_table(sim.folder / "out")
    assert table["price"].to_pylist() == [1.5, None, None, 2.5]
    assert encoded == [UUID(int=0), Decimal("1.5"), ["x"]]


def test_flat_results_keep_the_limits_on_their_number_and_size(sim):
    run = run_packing(sim, Packing, "300,,1\n65537,,1\n1,,3000000\n")

    too_many, too_large = (str(failure.error) for failure in run.failures())
    assert "more than 65536 results" in too_many and "over the limit" in too_large
    ids = pyarrow.parquet.read_table(sim.folder / "out")["id"].to_pylist()
    assert list(map(str, ids)) == [str(UUID(int=number)) for number in range(300)]


def test_middleware_runs_for_flat_rows(sim):
    [failure] = run_packing(sim, GuardedPacking, "1,,1\n").failures()

    assert "closed" in str(failure.error)


@dataclass
class Discount:
    amount: float


class Pricing(palm.RegisteredServer):
    @palm.rpc
    def discount(self, id: int) -> Discount:
        return Discount(max(0, id - 1.5))

    def slow(self, message: bytes) -> None:
        time.sleep(1)


@pytest.fixture
def bypassed(monkeypatch):
    """The size of each block that has skipped the scheduler. Rows take a real worker's path, and are not traced."""
    sizes = []
    run = flat_rows.FlatLoop.start

    def observed(self, records, *others):
        sizes.append(len(records))
        return run(self, records, *others)

    take_fast_path(monkeypatch)
    monkeypatch.setattr(flat_rows.FlatLoop, "start", observed)
    return sizes


def run_pricing(sim, rows, slow_messages=0, **options):
    sim.serve(Pricing, name="shop", allow_files=[sim.folder], service_s=0)
    (sim.folder / "in.csv").write_text("id\n" + "".join(f"{id % 3}\n" for id in range(rows)))
    caller = sim.client()
    caller.submit(caller.job([b""] * slow_messages, "shop.slow"))
    into = Files(sim.folder / "out/{id}.parquet")
    sim.client().run(
        "job", Files(sim.folder / "in.csv"), "shop.discount", into=into, direct=True, max_failures=None, **options
    )
    return pyarrow.parquet.read_table(sim.folder / "out")["amount"].to_pylist()


@pytest.mark.parametrize(("module", "limit"), [(ranges, "COLUMN_ROWS"), (attempt, "BLOCK_ROWS")])
def test_short_rows_do_not_make_long_blocks(sim, bypassed, monkeypatch, module, limit):
    """All results of a block are in memory at once."""
    monkeypatch.setattr(module, limit, 20)
    run_pricing(sim, 300)
    assert sum(bypassed) == 300 and max(bypassed) < 40


class Printing(palm.RegisteredServer):
    """Each function's results have about 1,000 bytes for each row."""

    def returned(self, order: Order) -> Order:
        return Order(order.id, "x" * 1000)

    def yielded(self, order: Order) -> Iterator[Order]:
        for _ in range(10):
            yield Order(order.id, "x" * 85)

    def encoded(self, order: Order) -> dict:
        return {"id": order.id, "customer": "x" * 1000}


@pytest.mark.parametrize("function", ["returned", "yielded", "encoded"])
def test_large_results_make_short_blocks(sim, bypassed, monkeypatch, function):
    monkeypatch.setattr(block_size, "MAX_RESULT_BYTES", 20_000)
    sim.serve(Printing, name="shop", allow_files=[sim.folder], service_s=0)
    source, into = write_orders(sim.folder / "in.csv", 300), Files(sim.folder / "out/{id}.parquet")

    sim.client().run("job", source, f"shop.{function}", into=into, direct=True)

    ids = pyarrow.parquet.read_table(sim.folder / "out")["id"].to_pylist()
    assert ids == sorted(list(range(300)) * (10 if function == "yielded" else 1))
    assert sum(bypassed) == 300 and 10 < max(bypassed) < 40


def test_unreadable_rows_do_not_keep_blocks_short(sim, bypassed):
    sim.serve(Pricing, name="shop", allow_files=[sim.folder], service_s=0)
    (sim.folder / "in.csv").write_text("id\n1\n" + "many\n" * 300)
    run = sim.client().run("job", Files(sim.folder / "in.csv"), "shop.discount", direct=True, max_failures=None)
    assert run.ledger.failed == 300
    assert sum(bypassed) == 301 and len(bypassed) < 10


def test_results_keep_their_order_if_a_split_switches_to_the_scheduler_and_back(sim, bypassed, monkeypatch):
    is_contended = cycle([False, True])
    monkeypatch.setattr(Scheduler, "is_main_thread_contended", lambda self: next(is_contended))
    assert run_pricing(sim, 300) == [0, 0, 0.5] * 100
    assert 0 < sum(bypassed) < 300


def test_integer_in_a_float_field_skips_json(sim, bypassed, monkeypatch):
    monkeypatch.delattr(outputs.Outputs, "_write_encoded")
    assert repr(run_pricing(sim, 3)) == "[0.0, 0.0, 0.5]"


@pytest.mark.parametrize("options", [{"slow_messages": 400}, {"priority": -1}])
def test_rows_that_need_fair_turns_wait_in_the_scheduler(sim, bypassed, options):
    assert len(run_pricing(sim, 300, **options)) == 300
    assert not bypassed and sim.now < 60


def test_timeline_shows_the_json_of_rows_that_need_decoding(sim):
    run_pricing(sim, 1)
    [execution] = [execution for execution in sim.timeline.executions if execution.function == "shop.discount"]
    assert '{"id":0}' in execution.payload


def test_running_row_counts_as_in_flight(sim):
    sim.serve(Shop, name="shop", allow_files=[sim.folder], service_s=100)
    write_orders(sim.folder / "in.csv", 1)
    [instance] = watch(sim, "shop.bill", 10).operate(observe).instances
    assert [counts.name for counts in instance.functions if counts.in_flight] == ["bill"]


@pytest.mark.parametrize("function", ["yields", "polls"])
def test_row_that_an_interrupted_job_gives_up_is_cancelled(sim, function):
    class Endless(palm.RegisteredServer):
        def yields(self, order: Order) -> Iterator[Order]:
            while True:
                time.sleep(1)
                yield order

        def polls(self, order: Order) -> None:
            while not self.message.cancelled:
                time.sleep(1)

        def echo(self, message: bytes) -> bytes:
            return message

    sim.serve(Endless, name="api", allow_files=[sim.folder])
    write_orders(sim.folder / "in.csv", 1)

    interrupt(sim, f"api.{function}", 5)

    assert sim.client().call("api.echo", b"free", deadline=5) == b"free"


@dataclass
class Sale:
    id: int
    day: date


class Sales(palm.RegisteredServer):
    def copy(self, sale: Sale) -> Sale:
        return sale


def test_docstring_shows_the_code_that_is_generated(sim, monkeypatch):
    sources = []

    def observed(source, scope):
        sources.append(source)
        exec(source, scope)

    take_fast_path(monkeypatch)
    sim.serve(Sales, name="sales", allow_files=[sim.folder])
    (sim.folder / "in.csv").write_text("id,day\n1,2024-01-02\n")
    monkeypatch.setattr(flat_types, "exec", observed, raising=False)

    sim.client().run("job", Files(sim.folder / "in.csv"), "sales.copy", direct=True)

    [source] = [source for source in sources if "cell_0" in source]
    [example] = [paragraph for paragraph in flat_rows.__doc__.split("\n\n") if "cell_0" in paragraph]
    assert indent(example, " " * 8) in source
