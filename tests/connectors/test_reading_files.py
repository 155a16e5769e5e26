"""`Files` as a source: formats, files as people save them, and positions. These tests need no real cluster."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import os
import shutil
import threading
import zipfile
from datetime import date, datetime
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest
from fsspec.implementations.memory import MemoryFileSystem
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import Files, RegisteredServer
from palm.connectors.files.formats import line_formats, readers, text
from palm.connectors.files.source import file_source
from palm.connectors.files.storage.locations import Location
from palm.errors import BadRequest, ConnectorError, JobChanged
from palm.named_jobs.unreadable import Unreadable

SALES = 'id,name,amount\n1,Zoë,12.50\n2,"Smith, J",7\n3,"two\nlines",0.5\n'
ROWS = [
    {"id": "1", "name": "Zoë", "amount": "12.50"},
    {"id": "2", "name": "Smith, J", "amount": "7"},
    {"id": "3", "name": "two\nlines", "amount": "0.5"},
]


def read(files: Files, position: Any = None, *, restart: bool = False, batches: int = 10**6) -> tuple[list[Any], Any]:
    """Return the payloads after `position` and the last position. With `restart`, reopen the source for each batch."""
    payloads: list[Any] = []
    try:
        while batches and (batch := files.read(position)) is not None:
            payloads += batch.payloads
            position, batches = json.loads(json.dumps(batch.position)), batches - 1
            if restart:
                files.close()
    finally:
        files.close()
    return payloads, position


def records(path: Path, content: str | bytes, **options: Any) -> list[Any]:
    """Write a file, and return its JSON records and the reasons of its failures."""
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return [one.reason if isinstance(one, Unreadable) else json.loads(one) for one in read(Files(path, **options))[0]]


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_source, "BATCH_RECORDS", 2)


def zipped(**members: bytes) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in members.items():
            archive.writestr(name.replace("_", "."), content)
    return buffer.getvalue()


def parquet(rows: list[dict[str, Any]], **options: Any) -> bytes:
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), buffer := io.BytesIO(), **options)
    return buffer.getvalue()


SAVED_AS = {
    "bom.csv": SALES.encode("utf-8-sig"),
    "utf16.csv": SALES.encode("utf-16"),
    "utf32.csv": SALES.encode("utf-32"),
    "crlf.csv": 'id,name,amount\r\n1,Zoë,12.50\r\n2,"Smith, J",7\r\n3,"two\nlines",0.5\r\n\x1a'.encode(),
    "cr.csv": 'id,name,amount\r1,Zoë,12.50\r2,"Smith, J",7\r3,"two\nlines",0.5'.encode(),
    "excel.csv": 'sep=;\r\nid;name;amount\r\n1;Zoë;12.50\r\n2;Smith, J;7\r\n3;"two\nlines";0.5\r\n'.encode("utf-8-sig"),
    "unicode-text.tsv": 'id\tname\tamount\r\n1\tZoë\t12.50\r\n2\tSmith, J\t7\r\n3\t"two\nlines"\t0.5'.encode("utf-16"),
    "blank-rows.csv": ("\n" + SALES.replace("\n2", "\n\n  \n,,\n2") + "\n,,\n").encode(),
    "trailing-comma.csv": 'id ,name,amount,\n1,Zoë,12.50,\n2,"Smith, J",7,\n3,"two\nlines",0.5,\n'.encode(),
    "spaces.csv": 'id, name, amount\n1, Zoë, 12.50\n2, "Smith, J", 7\n3, "two\nlines", 0.5\n'.encode(),
    "report [2].CSV": SALES.encode(),
    "sales.csv.GZ": gzip.compress(SALES.encode("utf-16")),
    "sales.csv.bz2": bz2.compress(SALES.encode()),
    "sales.csv.xz": lzma.compress(SALES.encode()),
    "sales.zip": zipped(sales_csv=SALES.encode()),
    "sales.jsonl": "\r\n\r\n".join(map(json.dumps, ROWS)).encode("utf-8-sig"),
    "sales.ndjson": "\r".join(json.dumps(row, ensure_ascii=False) for row in ROWS).encode("utf-16"),
    "sales.parquet": parquet(ROWS, row_group_size=1),
}


@pytest.mark.parametrize("name", SAVED_AS)
def test_a_file_gives_the_same_rows_however_it_was_saved(name: str, tmp_path: Path, small_batches: None) -> None:
    assert records(tmp_path / name, SAVED_AS[name]) == ROWS
    assert list(map(json.loads, read(Files(tmp_path / name), restart=True)[0])) == ROWS


@settings(max_examples=60)
@given(
    rows=st.lists(st.lists(st.text('aé ,;"\n\r\t', max_size=4).map("x{}".format), min_size=2, max_size=2), max_size=7),
    delimiter=st.sampled_from(",;\t|"),
    encoding=st.sampled_from(["utf-8", "utf-8-sig", "utf-16", "cp1252"]),
    chunk=st.integers(1, 3),
)
def test_any_table_is_read_back_across_restarts(
    rows: list[list[str]], delimiter: str, encoding: str, chunk: int
) -> None:
    csv.writer(content := io.StringIO(), delimiter=delimiter).writerows([["a", "b"], *rows])
    MemoryFileSystem().pipe("/any/table.csv", content.getvalue().encode(encoding))
    chunks, _ = read(Files("memory://any/*.csv", chunk=chunk, encoding=encoding), restart=True)
    tables = [list(csv.reader(io.StringIO(one.decode(), newline=""))) for one in chunks]
    assert [row for table in tables for row in table[1:]] == rows
    assert all(table[0] == ["a", "b"] and len(table) <= chunk + 1 for table in tables)


def test_the_index_column_of_pandas_gets_a_name(tmp_path: Path) -> None:
    assert records(tmp_path / "a.csv", ",name\n0,Ann\n") == [{"column_1": "0", "name": "Ann"}]


@pytest.mark.parametrize("name", ["a.csv", "a.txt"])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_wide_encoding_without_a_mark_is_refused_until_it_is_named(name: str, encoding: str, tmp_path: Path) -> None:
    with pytest.raises(ConnectorError, match="encoding="):
        records(tmp_path / name, SALES.encode(encoding))
    with pytest.raises(ConnectorError, match="encoding="):
        records(tmp_path / name, f"你好{SALES}".encode(encoding.replace("32", "16")))
    with pytest.raises(ConnectorError, match=f"no byte order mark.*'{encoding}'"):
        records(tmp_path / name, SALES.encode(encoding), encoding=encoding[:6])
    assert records(tmp_path / name, SALES.encode(encoding), format="csv", encoding=encoding) == ROWS


def test_a_legacy_encoding_is_named_by_the_user(tmp_path: Path) -> None:
    first, *others = records(tmp_path / "a.csv", SALES.encode("cp1252"))
    assert "a.csv, line 2: byte 0xeb is not valid UTF-8" in first and "encoding='cp1252'" in first
    assert others == ROWS[1:]
    assert records(tmp_path / "a.csv", SALES.encode("cp1252"), encoding="cp1252") == ROWS
    assert records(tmp_path / "a.csv", SALES.encode("utf-8-sig"), encoding="cp1252") == ROWS
    assert records(tmp_path / "a.csv", "a\n表ソ\n".encode("shift_jis"), encoding="shift_jis") == [{"a": "表ソ"}]


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (b"2", "expected 2 fields separated by ',', found 1"),
        (b"2,b,c", "expected 2 fields separated by ',', found 3"),
        (b'2,"unclosed', "a quoted field is not closed properly"),
        (b'2,"say "hi""', "a quoted field is not closed properly"),
        (b"2,\xff\xfe", "byte 0xff is not valid UTF-8"),
        (b"two,b", "'two' in column 'n' is not a valid int"),
    ],
)
def test_a_bad_row_fails_alone(row: bytes, reason: str, tmp_path: Path, small_batches: None) -> None:
    content = b'n,s\n1,a\n%s\n3,c\n4,d\n5,"e"\n6,f\n' % row
    first, bad, *rest = records(tmp_path / "a.csv", content, types={"n": int})
    assert bad.startswith(f"a.csv, line 3: {reason}")
    assert [one["n"] for one in (first, *rest)] == [1, 3, 4, 5, 6]
    files = Files(tmp_path / "a.csv", types={"n": int})
    assert read(files, restart=True)[0] == read(files)[0]


def test_a_bad_json_line_fails_alone_with_its_text(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_bytes(b'{"a": 1}\n{"a": \n"\xe9"\n[2]\n')
    first, cut, latin, last = read(Files(tmp_path / "a.jsonl"))[0]
    assert (first, cut.raw, latin.raw, last) == (b'{"a": 1}', b'{"a": ', b'"\\xe9"', b"[2]")
    assert cut.reason.startswith("a.jsonl, line 2: ") and "line 3: byte 0xe9" in latin.reason


def test_a_line_that_is_too_long_fails_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (text, readers, line_formats):
        monkeypatch.setattr(module, "MAX_PAYLOAD_BYTES", 10)
    assert records(tmp_path / "a.txt", f"1\n{'2' * 35}\n3") == [
        1,
        "a.txt, line 2: the record is longer than 10 bytes",
        3,
    ]


def test_types_convert_columns_and_never_guess(tmp_path: Path) -> None:
    types = {"n": int, "x": float, "day": date, "ok": bool, "price": Decimal}
    content = (
        "n;x;day;ok;price;zip\n007; .5;2024-02-01;TRUE;0.10;01234\n;;;;;x\n1;1,5,;;;;x\n1;nan;;;;x\n;;1/2/2024;;;x\n"
    )
    full, empty, comma, nan, day = records(tmp_path / "a.csv", content, types=types)
    assert full == {"n": 7, "x": 0.5, "day": "2024-02-01", "ok": True, "price": "0.10", "zip": "01234"}
    assert empty == dict.fromkeys(types) | {"zip": "x"}
    assert "'1,5,' in column 'x'" in comma and "'nan' in column 'x'" in nan and "date_format=" in day


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.csv", b"Sales report\n\n" + SALES.encode(), "line 1 .* skip_lines="),
        ("a.csv", b"Sales report,,\n" + SALES.encode(), "line 1 .* skip_lines="),
        ("a.csv", b"1,2.5\n2,3.5\n", "numbers instead of column names"),
        ("a.csv", b"a,b,a\n1,2,3\n", "2 columns called 'a'"),
        ("a.csv", b"caf\xe9,b\n1,2\n", "in its header, byte 0xe9"),
        ("a.csv", gzip.compress(b"a"), "compressed with gzip"),
        ("a.csv", zipped(sheet_xml=b""), "Excel workbook"),
        ("a.csv.gz", SALES.encode(), "Not a gzipped file"),
        ("a.csv.gz", gzip.compress(SALES.encode())[:-12], "ended before the end"),
        ("a.zip", zipped(a_csv=b"", b_csv=b""), "contains 2 files"),
        ("a.jsonl", json.dumps(ROWS, indent=2).encode(), "one JSON value on several lines"),
        ("a.parquet", SALES.encode(), "not a parquet file"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_file_that_cannot_be_read_is_named_with_the_cause(
    name: str, content: bytes, cause: str, tmp_path: Path
) -> None:
    with pytest.raises(ConnectorError, match=f"{name} cannot be read: .*{cause}"):
        records(tmp_path / name, content)


def test_titles_and_missing_headers_are_handled_by_options(tmp_path: Path) -> None:
    assert records(tmp_path / "a.csv", "Sales report\n\n" + SALES, skip_lines=1) == ROWS
    assert records(tmp_path / "a.csv", SALES.partition("\n")[2], columns=["id", "name", "amount"]) == ROWS


@pytest.mark.parametrize(
    "options",
    [
        {"format": "xml"},
        {"encoding": "ansi1"},
        {"delimiter": ";;"},
        {"chunk": 0},
        {"columns": "ab"},
        {"nulls": "NA"},
        {"quoting": 0},
    ],
    ids=str,
)
def test_an_invalid_option_is_refused_at_once(options: dict[str, Any]) -> None:
    with pytest.raises(BadRequest, match=f"^{next(iter(options))} is "):
        Files("a.csv", **options)


def test_parquet_values_become_json(tmp_path: Path) -> None:
    row = {"at": datetime(2024, 2, 1, 3), "price": Decimal("0.10"), "x": 0.1, "tags": ["a"], "none": None}
    expected = {"at": "2024-02-01T03:00:00", "price": "0.10", "x": 0.1, "tags": ["a"], "none": None}
    assert records(tmp_path / "a.parquet", parquet([row])) == [expected]
    [reason] = records(tmp_path / "a.parquet", parquet([row | {"x": float("nan")}]))
    assert reason == "a.parquet, row 1: column 'x' cannot be sent: JSON cannot represent nan"


def test_a_directory_is_read_in_order_without_hidden_files(tmp_path: Path) -> None:
    """Files with an unknown suffix are sent whole, with their names as ids."""
    folder = tmp_path / "in [old]"
    (folder / "sub").mkdir(parents=True)
    for name, content in {
        "a.png": b"\x89\r\n",
        "b.txt": b"x\r\n\r\n y\n",
        "empty.csv": b"",
        ".DS_Store": b"no",
    }.items():
        (folder / name).write_bytes(content)
    (folder / "sub/link.png").symlink_to(folder / "a.png")
    for path in (folder, folder / "**"):
        assert read(Files(path), restart=True)[0] == [b"\x89\r\n", b"x", b" y", b"\x89\r\n"]
    files = Files(folder / "**/*.png")
    assert files.read(None).ids == ["a.png", "sub/link.png"]
    files.close()


@pytest.mark.parametrize("chunk", [None, 2])
def test_a_partitioned_folder_keeps_its_partition_columns(chunk: int | None, tmp_path: Path) -> None:
    rows = [{"id": 1, "year": 2024, "city": "A/B c"}, {"id": 2, "year": 2025, "city": None}]
    pyarrow.parquet.write_to_dataset(pyarrow.Table.from_pylist(rows), tmp_path, partition_cols=["year", "city"])
    shutil.copytree(tmp_path / "year=2024", tmp_path / "_temporary/0/year=2024")
    (tmp_path / "_SUCCESS").touch()
    payloads = read(Files(tmp_path, chunk=chunk), restart=True)[0]
    assert [row for one in payloads for row in (rows_in(one) if chunk else [json.loads(one)])] == rows


def rows_in(chunk: bytes) -> list[dict[str, Any]]:
    return pyarrow.parquet.read_table(io.BytesIO(chunk)).to_pylist()


def test_parquet_chunks_keep_the_types_of_the_file(tmp_path: Path) -> None:
    rows = [
        {"at": datetime(2024, 2, 1, 3), "price": Decimal(n), "data": b"\xff", "x": float("inf")} for n in range(2500)
    ]
    (tmp_path / "a.parquet").write_bytes(parquet(rows, row_group_size=700))
    for restart in (False, True):
        chunks = read(Files(tmp_path / "a.parquet", chunk=1100), restart=restart)[0]
        assert list(map(rows_in, chunks)) == [rows[:1100], rows[1100:2200], rows[2200:]]


def test_a_url_with_a_query_string_is_read_by_its_suffix(tmp_path: Path, small_batches: None) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if "?signature=" in self.path else 403)
            self.send_header("Content-Length", str(len(SALES.encode())))
            self.end_headers()
            self.wfile.write(SALES.encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/sales.csv?signature="
        first, position = read(Files(url + "a/b.png"), batches=1)
        rest, _ = read(Files(url + "renewed"), position)
        server.shutdown()
    assert list(map(json.loads, first + rest)) == ROWS and "signature" not in str(position)


def test_the_files_of_an_archive_are_read_through_a_url(tmp_path: Path) -> None:
    (tmp_path / "all.zip").write_bytes(zipped(a_csv=SALES.encode(), b_csv=SALES.encode(), c_png=b""))
    assert list(map(json.loads, read(Files(f"zip://*.csv::{tmp_path}/all.zip"))[0])) == ROWS * 2


def test_a_file_with_an_unknown_suffix_is_chunked_by_lines(tmp_path: Path) -> None:
    (tmp_path / "dump").write_bytes(b"1\r\n2\r\n3")
    assert read(Files(tmp_path / "dump", chunk=2))[0] == [b"1\n2\n", b"3\n"]


def test_a_glob_without_matches_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(ConnectorError, match=r"no file matches .*/\*\.csv"):
        read(Files(tmp_path / "*.csv"))


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize("pattern", ["*.csv", "missing/*.csv"])
def test_error_for_an_empty_source_mentions_an_earlier_job_without_results(sim, direct, pattern) -> None:
    class Second(RegisteredServer):
        def echo(self, row: dict) -> dict:
            return row

    sim.serve(Second, name="second", allow_files=[sim.folder])
    source, sink = Files(sim.folder / pattern), Files(sim.folder / "out/{id}.jsonl")
    with pytest.raises(ConnectorError, match="no file matches .* an earlier job, that job may have had no results"):
        sim.client().run("second", source, "second.echo", into=sink, direct=direct)


def test_a_description_has_no_secrets() -> None:
    assert Files("sftp://ann:secret@127.0.0.1/a.csv?token=secret").describe() == "Files('sftp://127.0.0.1/a.csv?')"


@pytest.mark.parametrize("format", ["csv", "jsonl", "parquet"])
def test_a_restart_reads_only_the_rest(format: str, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = [{"n": str(number), "text": os.urandom(50).hex()} for number in range(20_000)]
    content = {
        "csv": lambda: "\n".join(["n,text", *(",".join(row.values()) for row in rows)]).encode(),
        "jsonl": lambda: "\n".join(map(json.dumps, rows)).encode(),
        "parquet": lambda: parquet(rows, row_group_size=1000),
    }[format]()
    MemoryFileSystem().pipe({f"/{format}/a.{format}": content, f"/{format}/b.{format}": content})
    _, position = read(Files(f"memory://{format}/*"), batches=9)
    sizes = []

    class Counted(io.BytesIO):
        def read(self, size: int = -1) -> bytes:
            sizes.append(len(data := super().read(size)))
            return data

        read1 = read

    monkeypatch.setattr(Location, "_open", lambda *args: Counted(content))
    rest, _ = read(Files(f"memory://{format}/*"), position)
    assert list(map(json.loads, rest)) == rows[9 * file_source.BATCH_RECORDS - len(rows) :]
    assert sum(sizes) < len(content) / 3


class TestFilesThatChangeBetweenRuns:
    """The first run has read all of b.txt and c.txt, and the first half of d.txt."""

    @pytest.fixture(autouse=True)
    def first_run(self, tmp_path: Path, small_batches: None) -> None:
        for name, content in {"b": "1\n", "c": "2\n", "d": "3\n4\n5\n6\n", "f": "7\n"}.items():
            (tmp_path / f"{name}.txt").write_text(content)
        self.files = Files(tmp_path / "*.txt")
        first, self.position = read(self.files, batches=2)
        assert first == [b"1", b"2", b"3", b"4"]

    def rest(self) -> list[Any]:
        return [getattr(one, "reason", None) or int(one) for one in read(self.files, self.position, restart=True)[0]]

    def test_unread_data_may_be_added_and_changed(self, tmp_path: Path) -> None:
        (tmp_path / "d.txt").write_text("3\r\n4\r\n50\r\n")
        (tmp_path / "e.txt").write_text("60")
        assert self.rest() == [50, 60, 7]

    def test_finished_files_may_be_removed_or_touched(self, tmp_path: Path) -> None:
        os.utime(tmp_path / "b.txt", (2e9, 2e9))
        assert self.rest() == [5, 6, 7]
        (tmp_path / "b.txt").unlink()
        assert self.rest() == [5, 6, 7]

    def test_a_partly_read_file_that_is_gone_becomes_one_failure(self, tmp_path: Path) -> None:
        (tmp_path / "d.txt").unlink()
        assert self.rest() == ["d.txt was removed after its first 2 records had been read", 7]

    def test_a_change_to_records_that_were_read_is_refused(self, tmp_path: Path) -> None:
        (tmp_path / "d.txt").write_text("0\n3\n4\n5\n6\n")
        with pytest.raises(JobChanged, match="first 2 records of .*d.txt have changed"):
            self.rest()

    @pytest.mark.parametrize("name", ["a.txt", "c.txt"])
    def test_new_data_in_earlier_files_is_not_skipped_silently(self, name: str, tmp_path: Path) -> None:
        (tmp_path / name).write_text("2\nnew\n")
        os.utime(tmp_path / name, (2e9, 2e9))
        with pytest.raises(JobChanged, match=f"{name} in .* was added or changed"):
            self.rest()


@pytest.mark.parametrize("document", ['{"a": 1}', '{"a": 1}\n\n', '{\n"a": 1\n}\n', "[1,\n2]\n", "not\nJSON\n"])
def test_json_file_with_one_document_is_one_message(tmp_path: Path, document: str) -> None:
    (tmp_path / "a.json").write_text(document)
    assert read(Files(tmp_path / "a.json"))[0] == [document.encode()]


def test_json_lines_are_detected_after_a_long_first_line(tmp_path: Path) -> None:
    long_text = "x" * 2 * text.SAMPLE_BYTES
    assert records(tmp_path / "a.json", f'\ufeff"{long_text}"\r\n2\r\n') == [long_text, 2]


@pytest.mark.parametrize("position", [0, 17, 254, 255, 256, 299])
def test_unusual_row_does_not_affect_the_rest_of_its_block(tmp_path: Path, position: int) -> None:
    lines = [f"{n},row {n}\n" for n in range(300)]
    expected: list[Any] = [{"id": n, "text": f"row {n}"} for n in range(300)]
    lines.insert(position, '-1,"two\nlines"\n\nx,y\n,\n,empty\n')
    expected[position:position] = [
        {"id": -1, "text": "two\nlines"},
        f"in.csv, line {position + 5}: 'x' in column 'id' is not a valid int",
        {"id": None, "text": "empty"},
    ]
    assert records(tmp_path / "in.csv", "id,text\n" + "".join(lines), types={"id": int}) == expected
