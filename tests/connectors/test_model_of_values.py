"""A job that returns its rows unchanged stores equal values in Parquet, or fails those rows alone.

Each column has ordinary values, which must arrive, and extreme ones, which may fail. A folder usually gets its rows in
two runs, so that the later ones meet a settled schema, and with it the fast paths.
"""

import json
import math
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from typing import Any, Callable, Iterator
from uuid import UUID

import pyarrow.parquet
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm import Files
from palm.connectors.files.formats import unstorable
from palm.connectors.files.formats.clock_ticks import to_ticks
from palm.connectors.files.formats.parquet import read_parquet
from palm.connectors.files.formats.parquet_cells import has_inexact_times
from palm.connectors.files.formats.parquet_writer import choose_schema, table_of
from palm.connectors.files.formats.result_tables import lines_of
from palm.errors import ResultRejected
from palm.named_jobs.row_values import typed_value
from palm.testing import Simulation
from tests.direct.fast_path import take_fast_path
from tests.support.examples import sampled
from tests.support.examples_from_seeds import random_examples

YEAR_S = 31_556_952


@dataclass
class Column:
    """`arrow_type` is that of a Parquet source. Without one, the source is CSV or JSON Lines."""

    hint: Any
    arrow_type: Any
    ordinary: list[Any]
    extreme: list[Any] = field(default_factory=list)
    generate: Callable[[Random], Any] | None = None


def long_decimal(rng):
    whole = rng.choice([1, 19, 20, 20, 20, 21, 39])
    places = rng.choice([0, 18, 19, 19, 20, 21, 40, 60])
    digits = rng.choice([str(rng.randrange(10 ** (whole + places))), "5".ljust(whole + places - 1, "0") + "6"])
    return Decimal(f"{rng.choice('+-')}{digits}E-{places}")


def wrapping_decimal(rng):
    """Return a decimal whose digits, modulo 2**128, end in enough zeros to pass for one with 18 places."""
    extra_places = rng.choice([1, 2, 5])
    return Decimal(f"{2**128 + rng.randrange(10**9) * 10**extra_places}E-{18 + extra_places}")


def timestamps(unit, zone):
    """The values are ticks since 1970, because a `datetime` cannot hold them all."""
    per_second = {"ms": 10**3, "us": 10**6, "ns": 10**9}[unit]
    start_of_1900 = -2_208_988_800 * per_second
    ordinary = [0, 1_700_000_000 * per_second, start_of_1900, start_of_1900 + per_second // 1000]
    extreme = [2**63 - 1, -(2**63) + 1, start_of_1900 + 1, 1]
    if unit != "ns":
        extreme += [-62_135_596_800 * per_second, 253_402_300_800 * per_second - 1]  # the years 1 and 9999

    def generate(rng):
        return rng.randrange(-200 * YEAR_S, 200 * YEAR_S) * per_second

    return Column(datetime, pyarrow.timestamp(unit, zone), ordinary, extreme, generate)


PRICES = [Decimal("9.50"), Decimal("-120"), Decimal("0E-18"), Decimal("99999999999999999999.999999999999999999")]
NOT_FINITE = list(map(Decimal, ["NaN", "Infinity", "-Infinity", "sNaN", "-NaN7"]))
ODD_EXPONENTS = list(map(Decimal, ["1E-19", "1E-60", "0E-90", "0E+90", "1E+20", "1E+400", "7." + "0" * 50]))
OLD_TIMES = list(map(datetime.fromisoformat, ["2024-01-02T03:04:05+01:00", "1900-01-01T00:00:00Z"]))
COLUMNS = {
    "bool": Column(bool, pyarrow.bool_(), [True, False]),
    "int64": Column(int, pyarrow.int64(), [0, 2**53 + 1, 2**63 - 1, -(2**63)]),
    "uint64": Column(int, pyarrow.uint64(), [0, 2**64 - 1]),
    "long integer": Column(int, None, [1, -5], [2**63, -(2**63) - 1, 2**128 + 10, 10**80]),
    "float32": Column(float, pyarrow.float32(), [0.5, 2.0**127, 2.0**-149], [math.nan]),
    "float64": Column(float, pyarrow.float64(), [0.1, -0.0, 5e-324, 1.7976931348623157e308], [math.nan, -math.inf]),
    "string": Column(str, pyarrow.string(), ["", "NaN", "1.50", "\0\n\t\U0010ffff"]),
    "binary": Column(bytes, pyarrow.binary(), [b"", b"text", b"\xff\0"]),
    "uuid": Column(UUID, None, [UUID(int=0), UUID(int=2**128 - 1)]),
    "date": Column(date, pyarrow.date32(), [0, -719_162, 2_932_896], [-719_163, 2**31 - 1]),
    "time": Column(time, pyarrow.time64("us"), [0, 86_400 * 10**6 - 1]),
    "time in ns": Column(time, pyarrow.time64("ns"), [0, 1000], [1, 86_400 * 10**9 - 1]),
    "duration": Column(timedelta, pyarrow.duration("us"), [0, -1, 400 * 86_400 * 10**6], [2**63 - 1, -(2**63) + 1]),
    "duration in ns": Column(timedelta, pyarrow.duration("ns"), [0, 1000], [1, -1, -(10**9), 2**63 - 1]),
    "decimal128": Column(Decimal, pyarrow.decimal128(38, 0), [Decimal(1), Decimal("9" * 38), Decimal("-" + "9" * 38)]),
    "decimal256": Column(Decimal, pyarrow.decimal256(76, 38), PRICES, [Decimal("9" * 38 + "." + "9" * 38)]),
    "decimal that is not finite": Column(Decimal, None, PRICES, NOT_FINITE),
    "long decimal": Column(Decimal, None, PRICES, ODD_EXPONENTS, long_decimal),
    "wrapping decimal": Column(Decimal, None, PRICES, [], wrapping_decimal),
    "time as text": Column(datetime, None, OLD_TIMES, [datetime.fromisoformat("1900-01-01T00:00:00-00:14:44")]),
    "naive timestamp": timestamps("us", None),
    "timestamp in UTC": timestamps("ns", "UTC"),
    "timestamp in Madrid": timestamps("ms", "Europe/Madrid"),
    "timestamp in Monrovia": timestamps("us", "Africa/Monrovia"),  # its offset had seconds until 1972
    "timestamp in New York": timestamps("ns", "America/New_York"),
}
IN_CI = [
    *("decimal that is not finite", "wrapping decimal", "time in ns", "duration", "duration in ns", "float64"),
    *("time as text", "timestamp in Monrovia", "timestamp in New York"),
]


@dataclass
class Shape:
    """The position of the tested value within a row's cell."""

    hint: Callable[[Any], Any]
    arrow_type: Callable[[Any], Any]
    cell: Callable[[Any], Any]
    values: Callable[[Any], Any]


SHAPES = {
    "scalar": Shape(lambda hint: hint, lambda found: found, lambda value: value, lambda array: array),
    "list": Shape(lambda hint: list[hint], pyarrow.list_, lambda value: [value], lambda array: array.flatten()),
    "struct": Shape(
        lambda hint: make_dataclass("Inner", [("inner", hint)]),
        lambda found: pyarrow.struct({"inner": found}),
        lambda value: {"inner": value},
        lambda array: array.field("inner"),
    ),
}


def server_for(hint):
    row_class = make_dataclass("Row", [("id", int), ("cell", hint)])

    class Rows(palm.RegisteredServer):
        def untyped(self, row: dict) -> dict:
            return row

        def typed(self, row: row_class) -> row_class:
            return row

        @palm.rpc
        def arguments(self, id: int, cell: hint) -> row_class:
            return row_class(id, cell)

    return Rows


def write_source(path, column, shape, values, is_csv):
    """`values` maps the ids of the rows to their values."""
    path.parent.mkdir(exist_ok=True)
    cells = [shape.cell(value) for value in values.values()]
    if is_csv:
        lines = [f"{id},{'' if cell is None else as_text(cell)}\n" for id, cell in values.items()]
        path.with_suffix(".csv").write_text("id,cell\n" + "".join(lines))
    elif column.arrow_type is None:
        rows = [{"id": id, "cell": cell} for id, cell in zip(values, cells, strict=True)]
        lines = [json.dumps(row, default=as_text) + "\n" for row in rows]
        path.with_suffix(".jsonl").write_text("".join(lines))
    else:
        table = pyarrow.table({"id": list(values), "cell": pyarrow.array(cells, shape.arrow_type(column.arrow_type))})
        pyarrow.parquet.write_table(table, path.with_suffix(".parquet"))


def as_text(value):
    return value.isoformat() if isinstance(value, datetime) else str(value)


def comparable(array):
    """Return the values of an array, with times as nanoseconds, or as days."""
    if not pyarrow.types.is_temporal(array.type):
        return array.to_pylist()
    tick_ns = {"ms": 10**6, "us": 10**3, "ns": 1}[getattr(array.type, "unit", "ns")]
    ticks = array.view(f"int{array.type.bit_width}").to_pylist()
    return [None if tick is None else tick * tick_ns for tick in ticks]


def expected_value(column, value):
    if isinstance(value, datetime):
        return (value - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1) * 1000
    if column.arrow_type is None:
        return value
    return comparable(pyarrow.array([value], column.arrow_type))[0]


def stored_values(folder, column, shape):
    """Return the value of each row by its id."""
    stored = {}
    for path in folder.glob("*.parquet"):
        table = pyarrow.parquet.read_table(path)
        cells = table["cell"].combine_chunks()
        if cells.type == pyarrow.string() and column.hint is not str:
            values = [parse_text(column, text) for text in cells.to_pylist()]
        else:
            values = comparable(shape.values(cells))
        for id, value in zip(table["id"].to_pylist(), values, strict=True):
            assert id not in stored
            stored[id] = UUID(value) if column.hint is UUID and isinstance(value, str) else value
    return stored


def parse_text(column, text):
    # Limit in docs/sources-and-sinks.md: "If those need more than 38 digits, the column is text."
    assert column.hint in (int, Decimal), f"the column has become text: {text}"
    if text is None:
        return None
    value = text.removeprefix('{"inner":').strip('[]"}')
    if value == "null":
        return None
    return Decimal(value)


def check_job(sim, rng, column, *, is_direct, is_folder):
    shape = SHAPES[rng.choice(["scalar", "scalar", "list", "struct"])]
    function = rng.choice(["typed", "arguments", "untyped"] if column.arrow_type else ["typed", "arguments"])
    is_csv = column.arrow_type is None and shape is SHAPES["scalar"] and rng.random() < 0.5
    extreme = column.extreme + [column.generate(rng) for _ in range(6 if column.generate else 0)]
    ordinary = dict(enumerate([*column.ordinary, None]))
    others = dict(enumerate(extreme + column.ordinary, 100))
    runs = [ordinary, others] if is_folder and rng.random() < 0.7 else [others | ordinary]

    name = f"job{int(is_direct)}{int(is_folder)}"
    root = sim.folder / name
    root.mkdir()
    sim.serve(server_for(shape.hint(column.hint | None)), name=name, allow_files=[root])
    source = Files(root / "in/*", incremental=is_folder)
    sink = Files(root / "out" / ("{id}.parquet" if is_folder else "all.parquet"))
    client = sim.client()
    for number, values in enumerate(runs):
        write_source(root / "in" / str(number), column, shape, values, is_csv)
        client.run(name, source, f"{name}.{function}", into=sink, direct=is_direct, max_failures=None)

    stored = stored_values(root / "out", column, shape)
    sent = ordinary | others
    missing_values = {id for id, value in sent.items() if str(value) == "NaN" and stored.get(id, value) is None}
    assert stored == {id: None if id in missing_values else expected_value(column, sent[id]) for id in stored}, function
    failures = [str(failure.error) for failure in client.named_jobs.failures(name)]
    missing = sent.keys() - stored.keys()
    assert len(failures) == len(missing)
    assert missing <= set(range(100, 100 + len(extreme))), failures


@pytest.mark.parametrize("column", sampled(COLUMNS, IN_CI))
@random_examples(2)
def test_unchanged_rows_are_stored_with_equal_values_or_fail_alone(column, seed):
    rng = Random(f"{column} {seed}")
    with pytest.MonkeyPatch.context() as patch, Simulation(seed=seed) as sim:
        take_fast_path(patch)
        for is_direct in False, True:
            check_job(sim, rng, COLUMNS[column], is_direct=is_direct, is_folder=rng.random() < 0.7)


@dataclass
class Item:
    id: int
    price: Decimal


class Shop(palm.RegisteredServer):
    def load(self, item: Item) -> Item:
        return item

    def with_gifts(self, item: Item) -> Iterator[Item]:
        yield from [Item(item.id, Decimal())] * (item.id % 3)
        yield item

    def load_as_dict(self, item: Item) -> dict:
        return {"id": item.id, "price": item.price}

    def label(self, row: dict) -> dict:
        return {"id": row["id"], "cell": "NaN" if row["cell"] is None else f"EUR {row['cell']}"}


@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize(
    ("path", "runs"),
    [("all.parquet", [[1, None]]), ("{id}.parquet", [[None, 1]]), ("{id}.parquet", [[1], [None]])],
)
def test_decimal_column_that_is_formatted_as_text_accepts_nan(sim, is_direct, path, runs):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    (sim.folder / "out").mkdir()
    source, sink = Files(sim.folder / "in/*", incremental=len(runs) > 1), Files(sim.folder / "out" / path)

    for number, cells in enumerate(runs):
        write_source(
            sim.folder / f"in/{number}", COLUMNS["decimal128"], SHAPES["scalar"], dict(enumerate(cells)), False
        )
        sim.client().run("job", source, "shop.label", into=sink, direct=is_direct)

    assert sorted(pyarrow.parquet.read_table(sim.folder / "out")["cell"].to_pylist()) == ["EUR 1", "NaN"]


@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("path", ["all.parquet", "{id}.parquet"])
def test_nan_fails_its_row_in_a_column_that_inherits_its_decimal_type(sim, is_direct, path):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    (sim.folder / "out").mkdir()
    (sim.folder / "in.csv").write_text("id,price\n1,NaN\n2,9.50\n")
    source, sink = Files(sim.folder / "in.csv"), Files(sim.folder / "out" / path)

    run = sim.client().run("job", source, "shop.load_as_dict", into=sink, direct=is_direct, max_failures=None)

    assert pyarrow.parquet.read_table(sim.folder / "out")["price"].to_pylist() == [Decimal("9.50")]
    assert run.ledger.failed == 1


@pytest.mark.parametrize("is_direct", [False, True])
def test_decimal_column_that_is_stored_as_text_accepts_infinity(sim, is_direct):
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    source, sink = Files(sim.folder / "*.csv", incremental=True), Files(sim.folder / "out/{id}.parquet")
    prices = ["1" * 50, "Infinity"]

    for id, price in enumerate(prices):
        (sim.folder / f"{id}.csv").write_text(f"id,price\n{id},{price}\n")
        sim.client().run("job", source, "shop.load", into=sink, direct=is_direct)

    assert sorted(pyarrow.parquet.read_table(sim.folder / "out")["price"].to_pylist()) == prices


@pytest.mark.parametrize("is_direct", [False, True])
def test_rejected_decimals_name_their_cause_and_remedy(sim, monkeypatch, is_direct):
    take_fast_path(monkeypatch)
    sim.serve(Shop, name="shop", allow_files=[sim.folder])
    client = sim.client()
    source, sink = Files(sim.folder / "*.csv", incremental=True), Files(sim.folder / "out/{id}.parquet")

    for number, rows in enumerate(["1,NaN\n2,9.50", "3,50000000000000000000.0000000000000000006\n4,1"]):
        (sim.folder / f"{number}.csv").write_text(f"id,price\n{rows}\n")
        client.run("load", source, "shop.load", into=sink, direct=is_direct, max_failures=None)

    assert sorted(pyarrow.parquet.read_table(sim.folder / "out")["price"].to_pylist()) == [1, Decimal("9.50")]
    not_finite, too_long = (str(failure.error) for failure in client.named_jobs.failures("load"))
    assert "'price' has NaN" in not_finite
    assert "more than 18 decimal places" in too_long and "quantize" in too_long and "return hint" not in too_long


@pytest.mark.parametrize("path", ["all.parquet", "{id}.parquet"])
def test_zero_with_an_exponent_is_stored(sim, path):
    sim.serve(Shop, name="shop")
    (sim.folder / "in.csv").write_text(f"id,price\n1,{0 / Decimal('0.01')}\n2,9.50\n3,0E+90\n")
    (sim.folder / "out").mkdir()

    sim.client().run("load", Files(sim.folder / "in.csv"), "shop.load", into=Files(sim.folder / "out" / path))

    assert sorted(pyarrow.parquet.read_table(sim.folder / "out")["price"].to_pylist()) == [0, 0, Decimal("9.50")]


@random_examples(4)
def test_unstorable_messages_fail_whole_and_the_rest_share_a_file(seed):
    rng = Random(seed)
    bad = set(rng.sample(range(60), rng.choice([1, 6, 30, 60])))
    with Simulation(seed=seed) as sim:
        sim.serve(Shop, name="shop")
        items = [Item(id, rng.choice(NOT_FINITE if id in bad else PRICES)) for id in range(60)]
        source = sim.folder / "in.csv"
        source.write_text("id,price\n" + "".join(f"{item.id},{item.price}\n" for item in items))

        run = sim.client().run(
            "job", Files(source), "shop.with_gifts", into=Files(sim.folder / "{id}.parquet"), max_failures=None
        )

        files = [sorted(pyarrow.parquet.read_table(path)["id"].to_pylist()) for path in sim.folder.glob("*.parquet")]
        expected = [id for id in range(60) if id not in bad for _ in range(id % 3 + 1)]
        assert files == ([expected] if expected else [])
        assert (run.ledger.delivered, run.ledger.failed) == (60 - len(bad), len(bad))


def test_values_are_not_checked_one_by_one_for_a_match_in_another_column(monkeypatch):
    monkeypatch.setattr(unstorable, "_check_text", lambda *arguments: pytest.fail(f"checked {arguments}"))
    row = b'{"name":"Infinity Pool","price":"0.123456789","opens":"09:00:00.000000000"}\n'
    unstorable.StorableCheck({"name": "string", "price": "decimal", "opens": "time64"}).check(row)


@pytest.mark.parametrize("name", ["price", "net price", 'the "price"', "Größe"])
def test_column_with_any_name_is_checked(name):
    lines = b'{"other":1}\n' + json.dumps({name: "NaN"}).encode() + b"\n"
    with pytest.raises(ResultRejected, match="has NaN"):
        unstorable.StorableCheck({name: "decimal"}).check(lines)


WITH_NANOSECONDS = {
    "time in ns": [1, 1000, 86_400 * 10**9 - 1, None],
    "duration in ns": [1, -1, 10**9, -(10**9) - 10, 2**63 - 1, None],
}
clock_columns = pytest.mark.parametrize("name", WITH_NANOSECONDS)


@clock_columns
@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize(
    ("path", "shape"), [("all", "scalar"), ("all", "struct"), ("{id}", "scalar"), ("{id}", "list")]
)
def test_dict_rows_keep_their_nanoseconds_in_a_typed_column(sim, caplog, name, is_direct, path, shape):
    column, shape, values = COLUMNS[name], SHAPES[shape], dict(enumerate(WITH_NANOSECONDS[name]))
    write_source(sim.folder / "in", column, shape, values, is_csv=False)
    (sim.folder / "out").mkdir()
    sim.serve(server_for(column.hint), name="rows", allow_files=[sim.folder])
    source, sink = Files(sim.folder / "in.parquet"), Files(sim.folder / f"out/{path}.parquet")

    sim.client().run("job", source, "rows.untyped", into=sink, direct=is_direct)

    assert stored_values(sim.folder / "out", column, shape) == values
    assert not any("nanoseconds" in message for message in caplog.messages)


@clock_columns
@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("function", ["typed", "untyped"])
def test_nanoseconds_fail_alone_in_a_field_or_a_folder_of_microseconds(sim, name, is_direct, function):
    column, shape = COLUMNS[name], SHAPES["scalar"]
    sim.serve(server_for(column.hint), name="rows", allow_files=[sim.folder])
    source, sink = Files(sim.folder / "in/*", incremental=True), Files(sim.folder / "out/{id}.parquet")
    client = sim.client()

    for number, values in enumerate([{0: 1000}, {1: 1001, 2: 2000}]):
        write_source(sim.folder / f"in/{number}", column, shape, values, is_csv=False)
        client.run("job", source, f"rows.{function}", into=sink, direct=is_direct, max_failures=None)

    assert stored_values(sim.folder / "out", column, shape) == {0: 1000, 2: 2000}
    [failure] = client.named_jobs.failures("job")
    assert "'cell'" in str(failure.error) and "has nanoseconds" in str(failure.error)


@clock_columns
@pytest.mark.parametrize("shape", SHAPES)
def test_rewriting_a_file_keeps_its_nanoseconds(tmp_path, name, shape):
    values = dict(enumerate(WITH_NANOSECONDS[name]))
    write_source(tmp_path / "in", COLUMNS[name], SHAPES[shape], values, is_csv=False)
    table = pyarrow.parquet.read_table(tmp_path / "in.parquet")
    with open(tmp_path / "in.parquet", "rb") as file:
        batches = list(read_parquet(file, None))
    [(rows, types)] = batches
    assert table_of(choose_schema(batches), rows, types).equals(table)


@given(st.integers(-(2**63) + 1, 2**63 - 1))
def test_each_notation_of_a_duration_has_its_nanoseconds(ticks):
    seconds, fraction = divmod(abs(ticks), 10**9)
    signed = f"{'-' * (ticks < 0)}PT{seconds}.{fraction:09}S"
    in_pandas = pytest.importorskip("pandas").Timedelta(ticks)
    for text in signed, in_pandas.isoformat(), str(in_pandas):
        assert to_ticks(typed_value(text, "duration"), "duration") == ticks, text


@pytest.mark.parametrize(
    ("kind", "text"),
    [("time64", "01:02:03.0000000001"), ("duration", "PT0.0000000001S"), ("duration", "P200000DT0.000000001S")],
)
def test_time_that_nanoseconds_cannot_hold_is_rejected(kind, text):
    with pytest.raises(ResultRejected, match="'cell'.*round it to microseconds"):
        unstorable.StorableCheck({"cell": kind}).check(json.dumps({"cell": text}).encode() + b"\n")


@pytest.mark.parametrize("is_direct", [False, True])
def test_str_field_gets_the_nanoseconds_of_a_time(sim, is_direct):
    write_source(sim.folder / "in", COLUMNS["time in ns"], SHAPES["scalar"], {1: 1}, is_csv=False)
    sim.serve(server_for(str), name="rows", allow_files=[sim.folder])
    source, sink = Files(sim.folder / "in.parquet"), Files(sim.folder / "out.parquet")

    sim.client().run("job", source, "rows.typed", into=sink, direct=is_direct)

    assert pyarrow.parquet.read_table(sim.folder / "out.parquet")["cell"].to_pylist() == ["00:00:00.000000001"]


def test_negative_duration_in_pandas_notation_is_a_duration():
    assert typed_value("P-1DT23H59M58.5S", "duration") == timedelta(seconds=-1.5)


@pytest.mark.parametrize(
    ("zone", "last_inexact", "exact"),
    [
        ("Africa/Monrovia", "1972-01-07T00:44:29Z", "1972-03-01T00:00Z"),
        ("America/New_York", "1883-11-18T16:59:59Z", "1884-01-01T00:00Z"),
    ],
)
def test_only_times_from_before_a_zone_had_round_offsets_take_the_slow_path(zone, last_inexact, exact):
    def column_of(text):
        return pyarrow.array([datetime.fromisoformat(text)], pyarrow.timestamp("us", zone))

    assert has_inexact_times(column_of(last_inexact))
    assert not has_inexact_times(column_of(exact))


def test_old_time_in_a_returned_table_keeps_its_instant_in_a_text_file():
    column = pyarrow.array([datetime(1900, 1, 1, tzinfo=UTC)], pyarrow.timestamp("us", "Europe/Madrid"))
    assert lines_of(pyarrow.table({"at": column}), "jsonl") == b'{"at":"1900-01-01T00:00:00Z"}\n'
