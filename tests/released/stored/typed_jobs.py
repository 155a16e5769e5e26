"""Generates functions and their input files from the seed in `JOB_SEED`. It works with release 0.9.0 and later.

`Shop` serves the functions. As a script, this runs a job for each in `JOB_FOLDER`, and writes `report.json` there.
"""

import csv
import enum
import functools
import json
import os
import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pyarrow.parquet
import pydantic

import palm
from palm.direct.worker import outputs

NO_LIMIT = {"max_failures": None} if hasattr(palm, "TooManyFailures") else {}
"""The options with which every release accepts failed rows."""

JOBS = 30
FILE_ROWS = [1, 12, 12, 12, 12]
outputs.BATCH_ROWS = 1  # so that the first file settles the schema, whatever the timing


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Level(enum.IntEnum):
    LOW = 0
    HIGH = 2


class Kind(NamedTuple):
    """A hint, with its usual values, unusual cells of text files, and unusual results."""

    hint: Any
    values: list
    odd_cells: list
    odd_results: list


NOON = datetime(2024, 2, 29, 12)
PARIS = ZoneInfo("Europe/Paris")
ODD_TIMES = ["2024-02-30T00:00:00", "2024-01-01", "2024-01-01 23:59:59.9999999", "2024-01-01T01:02:03.500000000"]
ZONED = [NOON.replace(tzinfo=zone) for zone in (UTC, PARIS, timezone(timedelta(hours=-3.5)))]
ODD_ZONED = [datetime(1900, 1, 1, tzinfo=PARIS), datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=PARIS)]
DECIMALS = [Decimal(text) for text in ("1.50", "-0.001", "0", "12345678901234567.89")]
UUIDS = [UUID(int=0), UUID(int=2**127 + 0xABC)]
KINDS = [
    Kind(int, [0, -7, 2**62], ["1.0", "1.5", " 4", "007", 2**70], [True, 3.0, 2**63, -(2**63), Level.HIGH]),
    Kind(float, [0.1, -0.0, 1e300, 1 / 3], ["nan", "1e999", 3, "1,5"], [1, float("nan"), 2**60 + 1, 5e-324]),
    Kind(str, ["a", "null", "é, ü", "1.1234567Z"], ['"', "two\nlines", 5], ["\ud800", "", "é\t", Color.RED, b"a"]),
    Kind(bool, [True, False], ["yes", "0", "TRUE", 2], [1]),
    Kind(date, [NOON.date(), date(1969, 1, 1)], ["2023-02-29", "20240101", "1/2/2024"], [NOON, date.min, "2024-01-01"]),
    Kind(datetime, [NOON, datetime(1960, 1, 1, 0, 0, 0, 5)], ODD_TIMES, [*ZONED, datetime.min, NOON.date()]),
    Kind(datetime, ZONED, [*ODD_TIMES, "2024-01-01T00:00:00+0200"], [NOON, *ODD_ZONED]),
    Kind(time, [time(0), time(1, 2, 3, 4)], ["25:00:00", "01:02", "01:02:03.1234567"], [time(1, tzinfo=UTC)]),
    Kind(timedelta, [timedelta(0), timedelta(-1, 5, 6)], ["1 day, 0:00:01", 5], [timedelta(400), timedelta.max]),
    Kind(Decimal, DECIMALS, ["NaN", "1e3", 1.1, "1_0", ".5"], [*map(Decimal, ("NaN", "1E-30", "1E+30", "1E+2")), 1]),
    Kind(UUID, UUIDS, [UUIDS[1].hex, str(UUIDS[1]).upper()], [UUIDS[1].hex, str(UUIDS[1]).upper()]),
    Kind(Color, list(Color), ["RED", " red"], ["red", Level.LOW]),
    Kind(Level, list(Level), [1, "HIGH"], [2, 1]),
    Kind(Literal["s", "m"], ["s", "m"], ["l"], ["l"]),
    Kind(list[str], [["a", "b"], []], [[1], [None], "["], [("a",), [None], ["\ud800"], "ab"]),
    Kind(list[int | None], [[1, None], [], [None]], [[1.5], [[1]]], [[True], [2**64]]),
    Kind(list[float], [[0.5, -0.0], []], [[1]], [[1], [float("inf")]]),
    Kind(list[datetime], [[NOON], []], [[cell] for cell in ODD_TIMES], [ZONED]),
    Kind(list[Decimal], [DECIMALS, []], [[1.5]], [[Decimal("1E-30")]]),
    Kind(list[UUID], [UUIDS, []], [["a"]], [[UUIDS[1].hex]]),
    Kind(list[Color], [list(Color), []], [["green"]], [["red"]]),
]


@dataclass
class Column:
    name: str
    kind: Kind
    empty_share: float
    is_optional: bool
    has_default: bool

    @property
    def hint(self):
        return self.kind.hint | None if self.is_optional else self.kind.hint

    @property
    def default(self):
        return None if self.is_optional else self.kind.values[0]


def record_call(*details):
    with open(Path(os.environ["JOB_FOLDER"], "calls.txt"), "a") as file:
        print(ascii(details), file=file)


class Job:
    """A function that records its arguments and returns them, except in a few rows."""

    def __init__(self, number):
        self.name = f"job{number}"
        self.random = random = Random(f"{os.environ['JOB_SEED']} {number}")
        self.takes = random.choice(["rpc", "rpc", "decorated rpc", "dataclass", "dataclass", "validated", "model"])
        self.returns = random.choice(["dataclass"] * 4 + ["model", "model", "dict"])
        self.yields = random.random() < 0.3
        self.format = random.choice(["csv", "csv", "csv", "jsonl", "parquet"])
        self.time_unit = random.choice(["us", "ns"])
        self.is_direct = random.random() < 0.85
        self.columns = []
        for index, kind in enumerate([KINDS[number % len(KINDS)], *random.sample(KINDS, 3)]):
            is_optional = random.random() < 0.5
            has_default = random.random() < 0.4 and (is_optional or not isinstance(kind.values[0], list))
            empty_share = random.choice([0, 0.4, 0.4, 1]) if is_optional or has_default else 0
            self.columns.append(Column(f"c{index}", kind, empty_share, is_optional, has_default))
        self.result_class = self.record_class("Result", self.returns)

    def record_class(self, name, style):
        if style == "dict":
            return dict
        if style == "model":
            fields = {
                column.name: (column.hint, column.default if column.has_default else ...) for column in self.columns
            }
            check = pydantic.field_validator("id")(lambda id: record_call(self.name, name, id) or id)
            validators = {"check": check} if self.random.random() < 0.5 else {}
            return pydantic.create_model(name, id=(int, ...), __validators__=validators, **fields)
        fields = [("id", int)]
        for column in self.columns:
            fields.append((column.name, column.hint, field(default=column.default) if column.has_default else field()))
        hooks = {"__post_init__": lambda row: record_call(self.name, name, row.id)} if style == "validated" else {}
        return make_dataclass(name, fields, namespace=hooks, kw_only=True, slots=self.random.random() < 0.3)

    def results(self, cells):
        """Yield one object again and again, and clear its lists afterwards."""
        record_call(self.name, cells)
        random = Random(f"{self.name} {cells['id']}")
        given = {name: cell for name, cell in cells.items() if cell is not None or random.random() < 0.7}
        given |= {column.name: cells[column.name] for column in self.columns if not column.has_default}
        result = self.result_class(**given)
        assign = result.__setitem__ if self.returns == "dict" else functools.partial(setattr, result)
        for part in range(random.randrange(4) if cells["id"] and self.yields else 1):
            assign("id", 10 * cells["id"] + part)
            if cells["id"] >= 300 and random.random() < 0.25:
                column = random.choice(self.columns)
                if random.random() < 0.2:
                    raise ValueError("unlucky")
                if column.empty_share < 1:
                    assign(column.name, random.choice([*column.kind.odd_results, None]))
            yield result
        for cell in cells.values():
            if isinstance(cell, list):
                cell.clear()

    def method(self):
        run = self.results if self.yields else lambda cells: next(self.results(cells))
        hints = {"id": int} | {column.name: column.hint for column in self.columns}
        result_hint = {"return": Iterator[self.result_class] if self.yields else self.result_class}

        def takes_record(server, row):
            record_call(self.name, row.id, list(getattr(row, "__dict__", ())))
            return run({name: getattr(row, name) for name in hints})

        def takes_arguments(self, id, *, c0, c1, c2, c3):
            return run({"id": id, "c0": c0, "c1": c1, "c2": c2, "c3": c3})

        if "rpc" not in self.takes:
            takes_record.__annotations__ = {"row": self.record_class("Row", self.takes)} | result_hint
            return takes_record
        takes_arguments.__annotations__ = hints | result_hint
        takes_arguments.__kwdefaults__ = {column.name: column.default for column in self.columns if column.has_default}

        @functools.wraps(takes_arguments)
        def decorated(server, **arguments):
            record_call(self.name, arguments)
            return takes_arguments(server, **arguments)

        return palm.rpc(takes_arguments if self.takes == "rpc" else decorated)

    def write_input(self, folder):
        """Files 2 and 4 have unusual cells, and the rows of files 3 and 4 have unusual results."""
        folder.mkdir(parents=True)
        columns = self.random.choice([self.columns, self.columns, self.columns[::-1]])
        for number, count in enumerate(FILE_ROWS):
            rows = [
                {"id": 100 * number + index} | {column.name: self.cell(column, number) for column in columns}
                for index in range(count)
            ]
            write_rows(folder / f"{number}.{self.format}", rows, self.time_unit)

    def cell(self, column, file_number):
        if column.empty_share == 1 or file_number and self.random.random() < column.empty_share:
            return None
        if file_number in (2, 4) and self.random.random() < 0.05:
            # Since 0.17.0, JSON Lines accepts the spellings of CSV, and NaN is a missing value in an optional field.
            odd = [cell for cell in column.kind.odd_cells if not (column.is_optional and cell in ("nan", "NaN"))]
            cells = {"parquet": [None], "jsonl": ["many", None], "csv": [*odd, "many", "", None]}
            return self.random.choice(cells[self.format])
        return self.random.choice(column.kind.values) if file_number else column.kind.values[0]

    def run(self, client, folder):
        self.write_input(folder / "in")
        sinks = [palm.Files(folder / "out/{id}.jsonl")]
        if self.is_direct and self.returns != "dict":  # otherwise timing decides which rows settle the schema
            sinks.append(palm.Files(folder / "tables/{id}.parquet"))
            if self.columns[1].kind.hint in (str, bool, date, Color, Level, UUID):
                sinks.append(palm.Files(folder / "parts/{id}.parquet", partition_by=["c1"]))
        source = palm.Files(folder / f"in/*.{self.format}")
        try:
            run = client.run(self.name, source, f"shop.{self.name}", into=sinks, direct=self.is_direct, **NO_LIMIT)
        except palm.errors.PalmError as error:
            return {"error": type(error).__name__}
        files = [*folder.glob("tables/*.parquet"), *folder.glob("parts/*/*.parquet")]
        tables = [(file.parent.name, pyarrow.parquet.ParquetFile(file).read()) for file in files]
        return {
            "job": f"{self.format}, {self.takes} -> {self.returns}, {[column.hint for column in self.columns]}",
            "ledger": [run.ledger.delivered, run.ledger.failed],
            "failures": sorted(map(describe_failure, run.failures())),
            "lines": sorted(line for file in folder.glob("out/*.jsonl") for line in file.read_text().splitlines()),
            "schemas": sorted({str(table.schema) for _, table in tables}),
            "rows": sorted(f"{name} {row}" for name, table in tables for row in table.to_pylist()),
        }


def write_rows(path, rows, time_unit):
    if path.suffix == ".parquet":
        rows = msgspec.to_builtins(rows, builtin_types=(date, datetime, time, timedelta, Decimal))
        table = pyarrow.Table.from_pylist(rows)
        for index, column in enumerate(table.schema):
            if pyarrow.types.is_timestamp(column.type):
                times = table[index].cast(pyarrow.timestamp(time_unit, column.type.tz))
                table = table.set_column(index, column.name, times)
        pyarrow.parquet.write_table(table, path)
    elif path.suffix == ".jsonl":
        path.write_bytes(msgspec.json.Encoder().encode_lines(rows))
    else:
        with path.open("w", newline="") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(rows[0])
            for row in msgspec.to_builtins(rows):
                writer.writerow(json.dumps(cell) if isinstance(cell, list) else cell for cell in row.values())


def describe_failure(failure):
    error = failure.error
    text = str(error).partition("\n")[0]
    text = re.sub(r"(rejected a result: the column '\w+').*", r"\1", text)  # the reasons were reworded after 0.10.0
    if "cannot read its payload" in text:  # releases up to 0.10.0 added the function's source location
        text = re.sub(r" \([^()]*, line \d+\)", "", text)
    return f"{failure.id.split(':', 2)[2]} {failure.payload!r} {type(error).__name__} {text}"


jobs = list(map(Job, range(JOBS)))
Shop = type("Shop", (palm.RegisteredServer,), {job.name: job.method() for job in jobs} | {"__module__": __name__})

if __name__ == "__main__":
    root = Path(os.environ["JOB_FOLDER"])
    with palm.Client(sys.argv[-1], journal=str(root / "journal.db")) as client:
        report = {job.name: job.run(client, root / job.name) for job in jobs}
    report["all"] = {"calls": sorted((root / "calls.txt").read_text().splitlines())}
    (root / "report.json").write_text(json.dumps(report, indent=1).replace(str(root), ""))
