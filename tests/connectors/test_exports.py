"""Files as other tools export them give the right rows, a warning, or an error whose remedy works."""

import cProfile
import gzip
import json
import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from enum import IntEnum
from typing import Any, Literal, NamedTuple

import pandas
import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.cli import job, named_job
from palm.cli.parser import CommandParser
from palm.connectors.files.formats.headers import FileHeader
from palm.connectors.files.read_options import ReadOptions
from palm.connectors.files.source.header_check import HeaderCheck
from palm.errors import MessageFailed
from palm.named_jobs.data_warnings import DataWarnings
from palm.payloads.codecs import json_codec_of
from palm.payloads.exported_json import review_row


@dataclass
class Item:
    name: str
    count: int | None = 0


@dataclass
class Visit:
    id: int
    at: datetime


class Stock(palm.RegisteredServer):
    def copy(self, item: Item) -> Item:
        return item

    def untyped(self, row: dict) -> dict:
        return row

    async def awaited(self, item: Item) -> Item:
        return item

    @palm.function(batch=4)
    def batched(self, items: list[Item]) -> list[Item]:
        return items

    @palm.function(process=True)
    def in_child(self, item: Item) -> Item:
        return item

    @palm.rpc
    def by_name(self, name: str, count: int | None) -> Item:
        return Item(name, count)

    def frame(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame

    def size(self, file: bytes) -> int:
        return len(file)

    def visit(self, visit: Visit) -> Visit:
        return visit

    def parse(self, line: str) -> dict:
        return {"name": json.loads(line)["name"]}


class Jobs:
    """Runs jobs in a folder. `warnings` and `errors` are those of the last run."""

    def __init__(self, sim, folder, caplog, direct):
        sim.serve(Stock, name="stock", allow_files=[folder])
        self.client, self.folder, self._caplog, self._direct, self._count = sim.client(), folder, caplog, direct, 0

    def write(self, name, content):
        path = self.folder / "in" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def run(self, pattern="", route="stock.copy", name="", **options):
        self._count += 1
        self._caplog.clear()
        output = self.folder / (name := name or f"job{self._count}")
        source = palm.Files(self.folder / "in" / pattern, **options)
        run = self.client.run(
            name, source, route, into=palm.Files(output / "{id}.jsonl"), direct=self._direct, max_failures=None
        )
        self.warnings = [record.getMessage() for record in self._caplog.records if record.name == "palm.client.data"]
        self.errors = [str(failure.error) for failure in run.failures()]
        lines = [line for file in output.glob("*.jsonl") for line in file.read_text().splitlines()]
        return [json.loads(line, parse_float=str) for line in sorted(lines)]


@pytest.fixture(params=["ordinary", "direct"])
def jobs(request, sim, tmp_path, caplog):
    return Jobs(sim, tmp_path, caplog, request.param == "direct")


ROWS = [{"name": "a", "count": 2}, {"name": "b", "count": None}]
FRAME = pandas.DataFrame(ROWS)


@pytest.mark.parametrize(
    ("metadata", "table"),
    [
        ("t/metadata/00001-9f3c-41.metadata.json", "Iceberg"),
        ("t/metadata/v2.metadata.json", "Iceberg"),
        ("t/.hoodie/hoodie.properties", "Hudi"),
        ("t/_spark_metadata/0", "Spark"),
    ],
)
def test_table_with_an_unreadable_log_needs_a_glob_of_data_files(jobs, metadata, table):
    folder = "t/data/day=1" if table == "Iceberg" else "t/day=1"
    jobs.write(metadata, "{}")
    jobs.write(f"{folder}/0.parquet", FRAME.to_parquet())
    for pattern in "", "t", "t/**", folder:
        with pytest.raises(palm.BadRequest, match=f"{table}.* table .*/in/t/, .*glob"):
            jobs.run(pattern, name="same")
    assert not list(jobs.folder.glob("same/*.jsonl"))
    assert jobs.run("t/**/*.parquet", name="same") == ROWS
    assert not jobs.warnings


@pytest.mark.parametrize("metadata", ["t/metadata/photo.metadata.json", "sibling/_delta_log/00.json"])
def test_other_metadata_is_not_taken_for_a_table(jobs, metadata):
    jobs.write(metadata, "{}")
    jobs.write("t/data/0.parquet", FRAME.to_parquet())
    assert jobs.run("**/*.parquet") == ROWS


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        ("", ["file", "partition", "plain"]),
        ("*/*.csv", ["partition", "plain"]),
        ("_impala_insert_staging", ["staged"]),
        ("**/_impala*/*.csv", ["staged"]),
    ],
)
def test_folder_with_an_underscore_is_skipped_unless_it_is_a_partition_or_named(jobs, pattern, names):
    folders = {"staged": "_impala_insert_staging/", "partition": "_year=2024/", "plain": "a_b/", "file": "_"}
    for name, folder in folders.items():
        jobs.write(f"{folder}0.csv", f"name\n{name}\n")
    assert [row["name"] for row in jobs.run(pattern)] == names


def test_only_a_missing_column_is_reported_once_even_on_a_later_night(jobs):
    jobs.write("0.csv", "")
    first = jobs.write("1.csv", "name,count\na,1\n")
    jobs.write("2.csv", "Count;extra;name\n1;x;a\n")
    jobs.write("count=4/3.csv", "name\na\n")
    jobs.run(name="nightly", incremental=True)
    assert not jobs.warnings
    first.unlink()
    jobs.write("4.csv", "name\na\n")
    jobs.run(name="nightly", incremental=True)
    [warning] = jobs.warnings
    assert all(name in warning for name in ("'1.csv'", "'4.csv'", "'count'"))
    jobs.write("5.csv", "name\na\n")
    jobs.run(name="nightly", incremental=True)
    assert not jobs.warnings


@given(st.lists(st.lists(st.sampled_from("abcd"), min_size=1, unique=True), min_size=1, max_size=6), st.data())
def test_missing_columns_do_not_depend_on_the_order_of_answers_or_on_restarts(files, data):
    unread = {f"{number}.csv": tuple(columns) for number, columns in enumerate(files)}
    journal = {}
    for file in data.draw(st.permutations(list(unread))):
        warnings = DataWarnings("job", [(0, *record) for record in journal.items()])
        check = HeaderCheck("in", ReadOptions(), warnings)
        check.add([FileHeader(file, unread.pop(file), ())])
        check.choose_first(lambda first: any(other < first for other in unread))
        journal.update(warnings.unsaved())
    reported = {column for column in "abcd" if warnings.has_warned("missing column in", column)}
    assert reported == set(files[0]) - set(files[0]).intersection(*files)


def test_files_without_a_header_are_told_of_columns(jobs):
    jobs.write("1.csv", "a,2\n")
    jobs.write("2.csv", "b,\n")
    jobs.run()
    assert ["--columns" in text for text in jobs.warnings] == [True]
    assert (jobs.run(columns=["name", "count"]), jobs.warnings) == (ROWS, [])


def test_command_takes_columns():
    job.add_arguments(parser := CommandParser())
    args = parser.parse_args(["a.b", "--in", "a.csv", "--columns", "id, name", "--incremental", "--continues", "old"])
    assert (named_job._source(args)._options.columns, args.continues) == (["id", "name"], "old")


@pytest.mark.parametrize(
    "part", ["name,count\na,1\n", '\ufeff"Name";"note"\r\n"a";"Name"\r\n', "name,note\nname,a\n", "name, note\na, b\n"]
)
def test_repeated_header_is_skipped(jobs, part):
    jobs.write("clean.csv", part)
    jobs.write("joined.csv", part * 3)
    renamed = {"skip_lines": 1, "columns": ["name", "other"]}
    for function, options in ("copy", {}), ("untyped", {}), ("frame", {}), ("copy", renamed):
        clean = jobs.run("clean.csv", f"stock.{function}", **options)
        assert (jobs.run("joined.csv", f"stock.{function}", **options), jobs.errors) == (clean * 3, [])


@pytest.mark.parametrize("function", ["copy", "awaited", "batched", "in_child", "by_name"])
def test_whole_float_fills_an_int_only_in_a_file(jobs, function):
    jobs.write("a.parquet", FRAME.to_parquet())
    jobs.write("a.jsonl", FRAME.to_json(orient="records", lines=True) + '{"name": "c", "count": 2.5}')
    assert jobs.run("", f"stock.{function}") == [ROWS[0], ROWS[0], ROWS[1], ROWS[1]]
    assert len(jobs.errors) == 1
    with pytest.raises(MessageFailed):
        jobs.client.call(f"stock.{function}", b'{"name": "a", "count": 2.0}')


def test_whole_float_stays_in_a_valid_row_and_in_a_later_stage(jobs):
    jobs.write("a.jsonl", '{"name": "a", "count": 2.0}')
    assert jobs.run("", "stock.untyped") == [{"name": "a", "count": "2.0"}]
    assert jobs.run("", ["stock.untyped", "stock.copy"]) == []


class Sums(palm.ReduceServer):
    def key(self, item: Item) -> str:
        return item.name

    def add(self, first: Item, second: Item) -> Item:
        return Item(first.name, first.count + second.count)


class Running(palm.KeyedServer):
    def key(self, item: Item) -> str:
        return item.name

    def add(self, total: int | None, item: Item) -> tuple[int, Item]:
        total = (total or 0) + item.count
        return total, Item(item.name, total)


class Mapped(palm.MapReduceServer):
    def map(self, item: Item) -> Iterator[tuple[str, int]]:
        yield item.name, item.count

    @palm.function(finish=lambda name, count: {"name": name, "count": count})
    def add(self, first: int, second: int) -> int:
        return first + second


@pytest.mark.parametrize(("server", "direct"), [(Sums, False), (Running, False), (Mapped, False), (Mapped, True)])
def test_whole_floats_reach_reductions_and_streams(sim, tmp_path, caplog, server, direct):
    jobs = Jobs(sim, tmp_path, caplog, direct)
    sim.serve(server, name="totals", allow_files=[tmp_path])
    jobs.write("a.parquet", pandas.DataFrame({"name": list("aab"), "count": 2.0}).to_parquet())
    assert jobs.run("", "totals.add")[-2:] == [{"name": "a", "count": 4}, {"name": "b", "count": 2}]


class Size(IntEnum):
    LARGE = 2


class Pair(NamedTuple):
    whole: int
    anything: Any


@dataclass
class Tree:
    either: int | float
    code: int | str
    choices: tuple[Size, Literal[2], Decimal]
    pairs: dict[str, Pair]
    children: list["Tree"] = field(default_factory=list)


def test_only_the_positions_of_integers_are_corrected():
    leaf = b'{"either":2.0,"code":N,"choices":[N,N,2.00],"pairs":{"2.0":[N,2.0]},"children":[%b]}'
    row = leaf % (leaf % b"")
    assert review_row(row.replace(b"N", b"2.0"), json_codec_of(Tree)).corrected == row.replace(b"N", b"2")


@dataclass
class Embedded:
    counts: list[int]
    vector: list[float]
    tokens: list[int]


def test_cost_of_a_correction_does_not_grow_with_a_vector():
    codec, calls = json_codec_of(Embedded), []
    for length in 1, 1, 500:  # the first row also builds the schema
        row = b'{"counts":[N],"vector":[V],"unused":[V],"tokens":[T]}'.replace(b"V", b",".join([b"1.0"] * length))
        row = row.replace(b"T", b",".join([b"7"] * length))
        with cProfile.Profile() as profile:
            assert review_row(row.replace(b"N", b"2.0"), codec).corrected == row.replace(b"N", b"2")
        calls.append(sum(entry.callcount for entry in profile.getstats()))
    assert calls[2] < calls[1] + 500


@given(
    st.integers() | st.sampled_from([2**53, -(2**53), 2**53 - 1, 1 - 2**53]),
    st.sampled_from([".0", ".00", "e0", "E3", "e-1", ".5", ".00000000000000000001", "e400"]),
)
def test_number_is_corrected_exactly_if_it_is_whole_and_small(digits, ending):
    numerator, denominator = Decimal(text := f"{digits}{ending}").as_integer_ratio()
    expected = b"[%d]" % numerator if denominator == 1 and abs(numerator) < 2**53 else None
    assert review_row(f"[{text}]".encode(), json_codec_of(list[int])).corrected == expected


@pytest.mark.parametrize("suffix", ["gz", "gzip"])
@pytest.mark.parametrize("wrap", [bytes, gzip.compress])
def test_first_bytes_decide_whether_parquet_is_decompressed(jobs, suffix, wrap):
    jobs.write(f"a.parquet.{suffix}", wrap(FRAME.convert_dtypes().to_parquet(compression="gzip")))
    for function in "copy", "untyped", "frame":
        assert jobs.run("", f"stock.{function}") == ROWS
    assert jobs.run(select=["name", "count"]) == jobs.run(format="parquet") == ROWS


def test_function_of_bytes_still_gets_a_parquet_gzip_file_whole(jobs):
    path = jobs.write("a.parquet.gzip", FRAME.to_parquet())
    assert jobs.run("", "stock.size") == [path.stat().st_size]


def test_nan_is_named_unless_it_is_text_or_fills_an_optional_field(jobs):
    lines = "".join(json.dumps({"name": "a", "count": count}) + "\n" for count in (math.nan, -math.inf))
    jobs.write("a.json", lines)
    jobs.write("b.jsonl", lines + '{"name": ", NaN,", count: 1}')
    assert jobs.run() == [{"name": "a", "count": None}] * 2
    assert sorted("export null" in error for error in jobs.errors) == [False, True, True]
    jobs.run("b.jsonl", "stock.untyped")
    assert sorted("export null" in error for error in jobs.errors) == [False, True, True]
    assert jobs.run("a.json", "stock.parse", format="lines") == [{"name": "a"}] * 2


def test_json_of_bigquery_is_read_like_its_csv(jobs):
    jobs.write("a.jsonl", '{"id":"7","at":"2026-12-01 08:30:00.25 UTC"}')
    jobs.write("a.csv", "id,at\n7,2026-12-01 08:30:00.25 UTC\n")
    expected = [{"id": 7, "at": "2026-12-01T08:30:00.250000Z"}]
    assert jobs.run("a.csv", "stock.visit") == jobs.run("a.jsonl", "stock.visit") == expected


@pytest.mark.parametrize("text", ['say "hi"', '5", thin', 'disk 5"', 'two\n"lines"'])
def test_error_for_csv_of_spark_names_its_option(jobs, text):
    for name, escape in ("default.csv", '\\"'), ("doubled.csv", '""'):
        jobs.write(name, 'name,count\n"' + text.replace('"', escape) + '",1\n')
    jobs.run("default.csv")
    assert """.option("escape", '"')""" in jobs.errors[0]
    assert jobs.run("doubled.csv") == [{"name": text, "count": 1}]
