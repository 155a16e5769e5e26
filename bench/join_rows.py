"""The workers' CPU time for a one-to-many join that collects dataclasses, compared with one that collects tuples."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import duckdb

import palm
from bench.durable import journal_folder
from bench.figures import Figure, among, by_system
from bench.folder_jobs import Workers, clear
from bench.processes import Fleet

ROWS = 100_000
ROWS_PER_CUSTOMER = 10


@dataclass
class Record:
    """A customer if it has a name, and otherwise an order."""

    id: int
    customer: int
    cents: int
    name: str = ""


Records = tuple[list[Record], list[Record]]
Tuples = tuple[list[tuple[int, int, int, str]], list[tuple[int, int, int, str]]]


def join_records(customer: int, sides: Records) -> Iterator[Record]:
    for owner in sides[0]:
        for order in sides[1]:
            yield Record(order.id, customer, order.cents, owner.name)


def join_tuples(customer: int, sides: Tuples) -> Iterator[Record]:
    for _, _, _, name in sides[0]:
        for id, _, cents, _ in sides[1]:
            yield Record(id, customer, cents, name)


class RecordJoin(palm.MapReduceServer):
    def map(self, record: Record) -> list[tuple[int, Records]]:
        return [(record.customer, ([record], []) if record.name else ([], [record]))]

    @palm.function(finish=join_records)
    def join(self, left: Records, right: Records) -> Records:
        return left[0] + right[0], left[1] + right[1]


class TupleJoin(palm.MapReduceServer):
    def map(self, record: Record) -> list[tuple[int, Tuples]]:
        cells = record.id, record.customer, record.cents, record.name
        return [(record.customer, ([cells], []) if record.name else ([], [cells]))]

    @palm.function(finish=join_tuples)
    def join(self, left: Tuples, right: Tuples) -> Tuples:
        return left[0] + right[0], left[1] + right[1]


def measure(*, smoke: bool, rounds: int) -> Figure:
    rows = 100 if smoke else ROWS
    customers = rows // ROWS_PER_CUSTOMER
    lines = [f"{id},{id},0,customer {id}\n" for id in range(customers)]
    lines += [f"{id},{id % customers},{id % 997},\n" for id in range(customers, rows)]
    with journal_folder() as root, Fleet() as for_records, Fleet() as for_tuples:
        Path(root, "in.csv").write_text("id,customer,cents,name\n" + "".join(lines))
        systems = {
            "PALM": _start(Workers(for_records, f"{__name__}:RecordJoin", root), Path(root), rows),
            "tuples": _start(Workers(for_tuples, f"{__name__}:TupleJoin", root), Path(root), rows),
        }
        for warm_up in [] if smoke else systems.values():
            warm_up()
        return among("join_rows", "µs of CPU per row", by_system(rounds, systems), "tuples", "at most", 2)


def _start(workers: Workers, root: Path, rows: int) -> Callable[[], float]:
    out = root / "out"
    next_job = workers.start_client("join", {"path": f"{root}/in.csv"}, {"path": f"{out}/{{id}}.parquet"}, direct=True)

    def run() -> float:
        clear(out)
        job = next_job()
        with duckdb.connect() as database:
            query = f"SELECT count(*) FROM '{out}/*.parquet' WHERE name = 'customer ' || customer"
            found = database.sql(query).fetchall()
        assert found == [(rows - rows // ROWS_PER_CUSTOMER,)], f"wrong rows: {found}"
        return job.workers_cpu_s / rows * 1e6

    return run
