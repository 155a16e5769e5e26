"""Every difference from the previous release corrects a value or refuses an ambiguous one, and begun jobs resume."""

import csv
import io
import json
import os
import pickle
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import astuple
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

import duckdb
import pyarrow.parquet
import pytest
from hypothesis import event, given
from hypothesis import strategies as st

from palm import Client
from tests.connectors import nightly_sums, rehashed_rows
from tests.connectors.generation import generated
from tests.released.stored import file_jobs, parquet_job
from tests.released.trees import COMMITS, PREVIOUS, released, releases_since
from tests.support.cluster import cluster, wait_until

__all__ = ["released"]  # a fixture

against_previous = pytest.mark.parametrize("release", [PREVIOUS])


@pytest.fixture
def call_released(released):
    """Calls a function of `file_jobs` in a process of the release."""
    folder, pipe = Path(released).parent, subprocess.PIPE
    environment = os.environ | {"PYTHONPATH": str(folder)}
    with subprocess.Popen(
        [sys.executable, "-P", file_jobs.__file__], stdin=pipe, stdout=pipe, env=environment
    ) as child:
        assert pickle.load(child.stdout) == str(folder / "palm/__init__.py")

        def call(function, *arguments, **options):
            pickle.dump((function.__name__, arguments, options), child.stdin)
            child.stdin.flush()
            return pickle.load(child.stdout)

        yield call


DATE_FORMATS = ["%Y-%m-%d %H:%M:%S", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y%m%d%H", "%Y%m%d", "%s"]
READINGS = {"decimal": ".,", "date_format": DATE_FORMATS, "delimiter": ",;\t|", "quoting": [True, False]}
TEXTS = ["Ann", "Smith, J", '5" disk', '"Heroes"', 'say "hi"', "a;b", "a|b", "two\nlines", "1,2", "é"]


@st.composite
def csv_files(draw):
    """Generate a file's suffix and bytes, the types of its columns, and the rows that its author meant."""
    delimiter, date_format = draw(st.sampled_from(",;\t|")), draw(st.sampled_from(DATE_FORMATS))
    classes = draw(st.lists(st.sampled_from([str, int, float, datetime]), min_size=1, max_size=4))
    names = [draw(st.sampled_from(["c", "Order ID", "a;b", "x, y", "p|q"])) + str(n) for n in range(len(classes))]
    locale = draw(st.sampled_from([{}, str.maketrans(".,", ",.")]))
    grouping, places = draw(st.sampled_from(["", ","])), draw(st.integers(1, 3))

    def cell_and_value(cls):
        if cls is str:
            return (draw(st.sampled_from([*TEXTS, "x\n" + delimiter.join("y" * len(classes))])),) * 2
        if cls is datetime:
            moment = draw(st.datetimes(datetime(2002, 1, 1), datetime(2030, 1, 1))).replace(microsecond=0)
            if date_format == "%s":
                return str(int(moment.replace(tzinfo=UTC).timestamp())), f"{moment.isoformat()}Z"
            return (cell := moment.strftime(date_format)), datetime.strptime(cell, date_format).isoformat()
        number = draw(st.decimals(0, 3000, places=places) if cls is float else st.integers(0, 9000).map((250).__mul__))
        return format(number, grouping).translate(locale), cls(number)

    rows = [list(map(cell_and_value, classes)) for _ in range(draw(st.integers(1, 6)))]
    table, newline = [names, *([cell for cell, _ in row] for row in rows)], draw(st.sampled_from(["\n", "\r\n"]))
    text = io.StringIO()
    if delimiter == "\t" and not any("\n" in cell for row in table for cell in row) and draw(st.booleans()):
        text.writelines("\t".join(row) + newline for row in table)
    else:
        csv.writer(text, delimiter=delimiter, lineterminator=newline, quoting=draw(st.integers(0, 1))).writerows(table)
    return (
        "tsv" if delimiter == "\t" and draw(st.booleans()) else "csv",
        text.getvalue().encode(draw(st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]))),
        {name: cls for name, cls in zip(names, classes, strict=True) if cls is not str},
        [{name: value for name, (_, value) in zip(names, row, strict=True)} for row in rows],
    )


def row_at(rows, index):
    return rows if isinstance(rows, str) else rows[index] if index < len(rows) else None


def is_ambiguous(path, types, index, error):
    """Whether the error names an option under which the row has two different readings."""
    for option, values in READINGS.items():
        if f"{option}=" in error:
            rows = [row_at(file_jobs.read(path, types=types, **{option: value}), index) for value in values]
            if len({repr(row) for row in rows if isinstance(row, dict)}) > 1:
                return True
    return False


@pytest.mark.long
@pytest.mark.representative
@against_previous
@generated(300)
@given(csv_files())
def test_a_csv_row_is_read_as_before_or_corrected_or_ambiguous(call_released, tmp_path, file):
    suffix, content, types, meant = file
    (path := tmp_path / f"table.{suffix}").write_bytes(content)
    before, now = call_released(file_jobs.read, path, types=types), file_jobs.read(path, types=types)
    event("unchanged" if now == before else "corrected" if now == meant else "fails")
    for index in range(max(len(rows) for rows in (before, now, meant) if isinstance(rows, list))):
        old, new, right = (row_at(rows, index) for rows in (before, now, meant))
        if isinstance(new, str):
            assert old != right or isinstance(now, str) and before != meant or is_ambiguous(path, types, index, new)
        else:
            # Limit in docs/sources-and-sinks.md: "Detection can misread a file, such as a single column whose name
            # contains `|`, so pass `delimiter` if you know it."
            # Limit in docs/sources-and-sinks.md: "With other delimiters, it has a decimal point unless something
            # suggests decimal commas, but fails in an `int`."
            assert new in (old, right)


VALUES = [
    [1, 2**53 + 1, 2**70, -5],
    [1.5, 0.1, 1e300, 2],
    [Decimal("1.50"), Decimal("1E+3"), Decimal(1) / 3, Decimal(0)],
    ["a", "", "a,b", 'say "hi"', "two\nlines"],
    [b"\xff", b""],
    [True, False],
    [date(2024, 1, 2)],
    [time(1, 2)],
    [datetime(2024, 1, 2, 3), datetime(1, 1, 1)],
    [datetime(2024, 1, 2, tzinfo=UTC)],
    [timedelta(1, 2)],
    [UUID(int=5)],
    [[], [1], [1.5, None], ["a"]],
    [{}, {"a": 1}, {"a": None, "b": "x"}, {"a": [1]}],
]


@pytest.mark.long
@against_previous
@generated(30)
@given(st.lists(st.sampled_from(VALUES), min_size=1, max_size=2), st.data())
def test_a_result_is_written_as_before_or_corrected(call_released, tmp_path_factory, kinds, data):
    values = data.draw(st.lists(st.sampled_from(sum(kinds, [None])), min_size=1, max_size=3))
    rows, folder = [{"id": id, "x": value} for id, value in enumerate(values)], tmp_path_factory.mktemp("written")
    before, now = ([folder / f"{name}.{suffix}" for suffix in ("csv", "jsonl", "parquet")] for name in ("old", "new"))
    call_released(file_jobs.write, rows, before)
    file_jobs.write(rows, now)
    for old, new in zip(before[:2], now[:2], strict=True):
        assert sorted(new.read_bytes().splitlines()) == sorted(old.read_bytes().splitlines())
    columns = (pyarrow.parquet.read_table(paths[2]).sort_by("id")["x"].to_pylist() for paths in (before, now))
    for old, new, right in zip(*columns, values, strict=True):
        # Limit in docs/sources-and-sinks.md: "A column without a known type is text if its first values differ in
        # type."
        assert new in (old, right)


@against_previous
def test_position_stays_valid_for_rows_that_the_release_sent_with_other_values(released, tmp_path):
    """A file whose time has changed is compared with the checksum of the rows that the job has read."""
    rows = [f"{colour},{count}\n" for colour in ("red", "RED", "blue") for count in ("1", "", "1 000", "many")]
    (tmp_path / "in.csv").write_text("colour,count\n" + "".join(rows))
    (tmp_path / "in.paths.csv").write_text("path,count\na/b,1\na/b,\na/b,1 000\n")
    (tmp_path / "in.prices.csv").write_text("colour,price\nblue,1.5 \nred,\n")
    (tmp_path / "in.joined.csv").write_text("id;price\n1;1.250\nid;price\n2;NA\n")
    ticks, clock = [1, 1000, 1001, 10**9, 86_400 * 10**9 - 1, None], pyarrow.time64("ns")
    columns = {
        "at": pyarrow.array(ticks, clock),
        "list": pyarrow.array([[tick, 5] for tick in ticks], pyarrow.list_(clock)),
        "text": ["00:00:00.000000001"] * len(ticks),
        "ratio": [float("nan"), *range(len(ticks) - 1)],
    }
    pyarrow.parquet.write_table(pyarrow.table(columns), tmp_path / "in.parquet")
    environment = os.environ | {"PYTHONPATH": str(Path(released).parent)}
    stored = subprocess.check_output([sys.executable, "-P", rehashed_rows.__file__, tmp_path], env=environment)
    for file in tmp_path.glob("in.*"):
        os.utime(file, (1, 1))
    for source, position in zip(rehashed_rows.sources(tmp_path), json.loads(stored), strict=True):
        assert rehashed_rows.last_position(source, position)["checksum"] == position["checksum"]


@pytest.mark.long
@against_previous
@pytest.mark.parametrize("has_old_worker", [False, True])
def test_csv_columns_stay_text_only_in_a_job_that_the_release_began(released, tmp_path, has_old_worker):
    program = shutil.copy(nightly_sums.__file__, Path(released).parent)
    (tmp_path / "1.csv").write_text("a,b\n120,5\n")
    with cluster() as real:
        arguments = "run", f"{program}:Sums", "--name", "sums", "--allow-files", str(tmp_path)
        if not has_old_worker:
            arguments = "run", f"{nightly_sums.__file__}:Sums", *arguments[2:]
        real.start(*arguments, script=released if has_old_worker else "").wait_for("serves at")
        environment = os.environ | {"PYTHONPATH": str(Path(released).parent)}
        subprocess.run([sys.executable, "-P", program, real.endpoint, tmp_path], env=environment, check=True)
        (tmp_path / "2.csv").write_text("a,b\n1,2\n")
        for mode in "ordinary", "direct":
            for name, totals in ("old", {"1205", "12"}), ("new", {125, 3}):
                nightly_sums.run_night(real.endpoint, tmp_path, mode, name)
                lines = [line for file in tmp_path.glob(f"{mode}/{name}/*.jsonl") for line in file.read_text().split()]
                assert {json.loads(line)["total"] for line in lines} == totals


@pytest.mark.long
@pytest.mark.parametrize("release", releases_since("0.4.0"))
def test_a_parquet_job_that_the_release_began_resumes_after_a_kill(release, released, tmp_path):
    """Files of 0.4.0 have no room for cents, and text for the dict. The release is killed before the source's end."""
    orders = [
        parquet_job.Order(id, Decimal("25" if id < parquet_job.EARLY_ROWS else "19.99"), "x" if id % 50 else "a\nb")
        for id in range(100_000)
    ]
    for number, part in enumerate([orders[:-1000], orders[-1000:]]):
        lines = (f'{one.id};{one.price};"{one.note}"\n'.replace(".", ",") for one in part)
        (tmp_path / f"in{number}.csv").write_text("id;price;note\n" + "".join(lines))

    def start(deployment, client_script, server_script):
        server = deployment.start("run", f"{parquet_job.__file__}:Shop", "--name", "shop", script=server_script)
        server.wait_for("serves at")
        return deployment.start(str(tmp_path), script=client_script, fresh=True), server

    with cluster() as deployment:
        older = start(deployment, shutil.copy(parquet_job.__file__, Path(released).parent), released)
        wait_until(lambda: list(tmp_path.glob("out/*.parquet")), 120, lambda: older[0].output)
        for process in older:
            process.kill()
    with cluster() as deployment:  # a new registry, without the record of the killed instance
        price_type = pyarrow.decimal128(2, 0) if release == COMMITS["0.4.0"] else pyarrow.decimal128(38, 18)
        assert pyarrow.parquet.read_table(tmp_path / "out")["price"].type == price_type
        with Client(deployment.endpoint, journal=str(tmp_path / "journal.db")) as client:
            ledger = client.named_jobs.info("sales").ledger
            assert ledger.failed == 1 and ledger.sent < len(orders)
            client.named_jobs.retry("sales")
        (tmp_path / "gate").touch()
        newer, _ = start(deployment, parquet_job.__file__, "")
        assert newer.wait(120) == 0, newer.output

    sales = [astuple(parquet_job.sale_of(order)) for order in orders]
    for files in ("out/*.parquet", "one.parquet"):
        assert duckdb.sql(f"FROM '{tmp_path}/{files}' ORDER BY id").fetchall() == sales
    assert len(set(map(pyarrow.parquet.read_schema, tmp_path.glob("out/*.parquet")))) == 1
    with closing(sqlite3.connect(tmp_path / "journal.db")) as database:
        assert database.execute("SELECT id FROM sales ORDER BY id").fetchall() == [sale[:1] for sale in sales[-7:]]
