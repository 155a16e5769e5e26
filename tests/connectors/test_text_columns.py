"""A job warns once if a Parquet column is text although its function returned decimals or times, and only then."""

import asyncio
import cProfile
import gc
import logging
import weakref
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any

import msgspec
import pyarrow.parquet as pq
import pytest

import palm
from palm import Files
from palm.connectors.files.sink import text_columns
from palm.payloads.lost_types import lost_types_in
from palm.testing import Simulation
from tests.support.cluster import cluster

ROWS = 40
CELLS = {
    "Decimal": lambda: Decimal("9.50"),
    "datetime": lambda: datetime(2026, 5, 1, 10),
    "date": lambda: date(2026, 5, 1),
    "timedelta": lambda: timedelta(1),
    "number as text": lambda: "9.50",
    "time as text": lambda: "2026-05-01T10:00:00",
}


@dataclass
class Order:
    id: int
    cell: str


@dataclass
class Total:
    id: int
    total: Decimal


class Price(msgspec.Struct, rename="camel"):
    net_total: Decimal


def row_for(order: Order) -> dict:
    """Only the last row has a value. The tuple makes every row take the encoder's slow path."""
    return {"id": order.id, "tags": ("a",), "total": CELLS[order.cell]() if order.id == ROWS - 1 else None}


class Rows(palm.RegisteredServer):
    def plain(self, order: Order) -> dict:
        return row_for(order)

    def optional(self, order: Order) -> dict[str, Any] | None:
        return row_for(order)

    def yielded(self, order: Order) -> Iterator[dict]:
        yield row_for(order)

    async def awaited(self, order: Order) -> dict:
        await asyncio.sleep(0.001)
        return row_for(order)

    @palm.rpc
    def unhinted(self, id: int, cell: str):
        return row_for(Order(id, cell))

    @palm.function(batch=8)
    def batched(self, orders: list[Order]) -> list[dict]:
        return list(map(row_for, orders))

    @palm.function(process=True)
    def in_child(self, order: Order) -> dict:
        return row_for(order)

    def mapping(self, order: Order) -> dict[str, Decimal]:
        return {"total": Decimal("9.50")}

    def nested(self, order: Order) -> dict:
        return {"lines": [{"total": Decimal("9.50")}], "id": order.id}

    def with_struct(self, order: Order) -> dict:
        return {"price": Price(Decimal("9.50")), "id": order.id}

    def with_set(self, order: Order) -> dict:
        return {"days": {date(2026, 5, 1)}, "id": order.id}

    def keyed_by_data(self, order: Order) -> dict:
        return {f"day {order.id}": Decimal("9.50")}

    def dated(self, order: Order) -> dict:
        return {"id": order.id, "day": date(2026, 5, 1)}

    def typed(self, order: Order) -> Total:
        return Total(order.id, Decimal("9.50"))

    def same(self, row: dict) -> dict:
        return row

    def as_float(self, row: dict) -> dict:
        return row | {"total": float(row["total"] or 0)}

    def doubled(self, row: dict) -> dict:
        return {"total": 2 * Decimal(str(row["total"]))}


class Parallel(Rows, palm.ButterflyServer): ...


class Sums(palm.MapReduceServer):
    def map(self, order: Order) -> list[tuple[int, list[Order]]]:
        return [(order.id, [order])]

    @palm.function(finish=lambda id, orders: row_for(orders[0]))
    def add(self, left: list[Order], right: list[Order]) -> list[Order]:
        return left + right

    @palm.function(finish=lambda id, orders: Total(id, Decimal("9.50")))
    def unhinted(self, left: list[Order], right: list[Order]) -> list[Order]:
        return left + right


class Totals(palm.MapReduceServer):
    def map(self, order: Order) -> list[tuple[int, Decimal]]:
        return [(order.id, Decimal("9.50"))]

    @palm.function(finish=Total)  # a class has no return hint
    def add(self, left: Decimal, right: Decimal) -> Decimal:
        return left + right


class Keyed(palm.KeyedServer):
    def key(self, order: Order) -> str:
        return str(order.id % 3)

    def count(self, state: int | None, order: Order) -> tuple[int, dict]:
        return 1, row_for(order)


SERVERS = {"rows": Rows, "later": Rows, "parallel": Parallel, "sums": Sums, "totals": Totals, "keyed": Keyed}


@pytest.fixture
def warnings_of(sim: Simulation, tmp_path, caplog):
    """Run a job, and return its warnings about data."""

    def run(route, cell="Decimal", into="out.parquet", direct=False, source=None, **sink_options):
        route = route.split(",")
        for name in {stage.partition(".")[0] for stage in route}:
            sim.serve(SERVERS[name], name=name, instances=3, allow_files=[tmp_path])
        (tmp_path / "in.csv").write_text("id,cell\n" + "".join(f"{id},{cell}\n" for id in range(ROWS)))
        sinks = [Files(tmp_path / path, **sink_options) for path in into.split()]
        job = sim.client().run(
            "job", source or Files(tmp_path / "in.csv"), route, into=sinks, direct=direct, max_failures=None
        )
        assert list(job.failures()) == []
        return [record.getMessage() for record in caplog.records if record.name == "palm.client.data"]

    return run


FUNCTIONS = ["plain", "optional", "yielded", "awaited", "unhinted", "batched", "in_child"]
DIRECT_ROUTES = [*(f"rows.{name}" for name in FUNCTIONS), "rows.plain,rows.same", "parallel.plain", "sums.add"]
OTHER_ROUTES = ["rows.plain,later.same", "parallel.plain,later.same", "sums.add,later.same", "keyed.count"]


@pytest.mark.parametrize("cell", ["Decimal", "number as text"])
@pytest.mark.parametrize(
    ("route", "direct"),
    [*((route, True) for route in DIRECT_ROUTES), *((route, False) for route in DIRECT_ROUTES + OTHER_ROUTES)],
)
def test_only_a_real_decimal_gets_the_warning_wherever_it_is_returned(warnings_of, tmp_path, route, direct, cell):
    warnings = warnings_of(route, cell, direct=direct)
    assert pq.read_table(tmp_path / "out.parquet")["total"].drop_null().to_pylist() == ["9.50"]
    if cell == "Decimal":
        [warning] = warnings
        assert "'total' (Decimal) as text" in warning and "dataclass" in warning
    else:
        assert warnings == []


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize("cell", CELLS)
def test_folders_and_files_share_one_warning_for_each_type(warnings_of, cell, direct):
    warnings = warnings_of("rows.plain", cell, into="a/{id}.parquet b.parquet", direct=direct)
    assert [f"'total' ({cell})" in warning for warning in warnings] == ([] if "text" in cell else [True])


@pytest.mark.parametrize(
    ("route", "named"),
    [
        ("rows.mapping", "'total'"),
        ("rows.nested", "'lines.total'"),
        ("rows.with_struct", "'price.netTotal'"),
        ("rows.with_set", "'days'"),
        ("sums.unhinted", "'total'"),
        ("totals.add", "'total'"),
        ("rows.keyed_by_data", "and others"),
    ],
)
def test_other_results_without_field_types_get_the_warning(warnings_of, route, named):
    [warning] = warnings_of(route, into="out/{id}.parquet")
    assert named in warning


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize(
    ("route", "options"),
    [
        ("rows.typed", {}),
        ("rows.plain,rows.as_float", {}),
        ("rows.plain", {"into": "out.csv out.jsonl"}),
        ("rows.dated", {"into": "out/{id}.parquet", "partition_by": "day"}),
    ],
)
def test_no_warning_unless_a_parquet_file_has_the_text(warnings_of, route, options, direct):
    assert warnings_of(route, direct=direct, **options) == []


@pytest.mark.parametrize("direct", [False, True])
def test_no_warning_for_a_column_that_has_its_type_from_the_source(warnings_of, tmp_path, direct):
    (tmp_path / "totals.csv").write_text("total\n9.50\n")
    source = Files(tmp_path / "totals.csv", types={"total": Decimal})
    assert warnings_of("rows.doubled", source=source, direct=direct) == []
    assert pq.read_table(tmp_path / "out.parquet")["total"].to_pylist() == [Decimal(19)]


def test_a_worker_reports_through_its_leader(sim, tmp_path, caplog):
    sim.serve(Parallel)
    sim.run(2)
    sim.scale("parallel", 2)
    sim.run(2)
    client = sim.client(name="client")
    sim.cut("client <-> parallel[1]")
    client.run("job", [{"total": "9.50"}], "parallel.doubled", into=Files(tmp_path / "out.parquet"))
    assert caplog.text.count("'total' (Decimal) as text") == 1


def test_a_later_stage_reports_once_the_client_has_connected_to_it(sim, tmp_path, caplog):
    def replace_later_stage():
        sim.scale("later", 2)
        sim.cut("client <-> later[1]", 2.5)
        sim.drain("later[0]")

    sim.serve(Rows, service_s=3)
    sim.serve(Rows, name="later")
    sim.at(1, replace_later_stage)
    route = ["rows.same", "later.doubled"]
    sim.client(name="client").run(
        "job", [{"total": "9.50"}], route, into=Files(tmp_path / "out.parquet"), max_failures=None
    )
    assert caplog.text.count("'total' (Decimal) as text") == 1


def test_results_keep_their_bytes(sim, tmp_path):
    sim.serve(Rows)
    order = Order(ROWS - 1, "Decimal")
    run = sim.client().run("job", [order], "rows.plain", into=Files(tmp_path / "out.parquet"))
    [outcome] = run.outcomes()
    assert list(outcome.results) == [msgspec.json.encode(row_for(order))]


def test_a_real_child_process_reports_too(tmp_path, caplog):
    with cluster() as made:
        made.serve(script=f"{__file__}:Rows")
        with palm.Client(etcd=made.endpoint, journal=f"sqlite:///{tmp_path}/journal.db") as client:
            client.run("job", [Order(ROWS - 1, "Decimal")], "rows.in_child", into=Files(tmp_path / "out.parquet"))
    [warning] = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert "'total' (Decimal)" in warning


def test_search_does_not_visit_each_number_of_a_long_list():
    """The calls for an embedding do not grow with its length, and a decimal at the end of a list is still found."""

    def calls_for(length):
        row = {"vector": [0.5] * length, "mixed": [None, 1, Decimal(1)]}
        with cProfile.Profile() as profile:
            assert list(lost_types_in(row)) == [(("mixed",), "Decimal")]
        return sum(entry.callcount for entry in profile.getstats())

    assert calls_for(10) >= calls_for(10_000)


def test_worker_does_not_keep_the_keys_of_its_results(sim, tmp_path):
    """The keys of a dict may be data, such as all words of a document."""
    words = weakref.WeakSet()

    class Word(str):
        pass

    class Index(palm.RegisteredServer):
        def positions(self, number: int) -> dict:
            words.add(word := Word(f"word {number}"))
            return {word: (number,)}

    sim.serve(Index)
    job = sim.client().run("job", range(ROWS), "index.positions", into=Files(tmp_path / "out.jsonl"))
    gc.collect()
    assert (job.ledger.delivered, len(words)) == (ROWS, 0)


def test_schema_is_not_read_again_once_the_job_has_warned(warnings_of, monkeypatch):
    """Each look at a folder's schema is a query of the journal, which may be distant."""
    looks = []
    warn = text_columns.warn_of_text_columns
    monkeypatch.setattr(text_columns, "warn_of_text_columns", lambda *args: looks.append(warn(*args)))

    assert len(warnings_of("rows.mapping", into="out/{id}.parquet")) == len(looks) == 1
