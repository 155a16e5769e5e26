"""`Files(..., select=...)` gives the same messages as files that have only those columns."""

from __future__ import annotations

import base64
import io
import json
import pickle
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from random import Random
from zipfile import ZipFile

import pandas
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow.parquet import encryption

import palm
from palm import BadRequest, ConnectorError, Files, JobChanged
from palm.connectors.files.storage import read_ahead
from palm.direct.client import sizing
from palm.testing import Simulation
from tests.connectors.test_command_line import Shell
from tests.connectors.test_reading_files import read
from tests.direct.buckets import ROOT, object_store
from tests.support.examples_from_seeds import random_examples

both_kinds = pytest.mark.parametrize("direct", [False, True], ids=["ordinary", "direct"])


class Echo(palm.RegisteredServer):
    """Each function returns its rows as text, which shows the order of the columns."""

    def row(self, row: dict) -> dict:
        return {"row": json.dumps(row)}

    def table(self, table: pa.Table) -> Iterator[dict]:
        yield from map(self.row, table.to_pylist())

    def frame(self, frame: pandas.DataFrame) -> Iterator[dict]:
        yield from self.table(pa.Table.from_pandas(frame, nthreads=1))

    def file(self, chunk: bytes) -> Iterator[dict]:
        yield from self.table(pq.ParquetFile(io.BytesIO(chunk)).read(use_threads=False))

    def same(self, row: dict) -> dict:
        return row


def as_parquet(table: pa.Table, **options) -> bytes:
    pq.write_table(table, file := io.BytesIO(), **options)
    return file.getvalue()


def row_of(id: int) -> dict:
    """pyarrow has one name for the column "user.age" and for that member of the struct."""
    return {"id": id, "text": f"t{id}", "user": {"age": id, "name": "ada"}, "user.age": -id, "tags": [id], "a, b": 0.5}


def run(sim: Simulation, source: Files, direct: bool, function: str = "row", out: str = "out/{id}.jsonl"):
    return sim.client().run("job", source, f"echo.{function}", into=Files(sim.folder / out), direct=direct)


def echoed(sim: Simulation) -> list[str]:
    lines = [line for file in sim.folder.glob("out/*.jsonl") for line in file.read_text().splitlines()]
    return sorted(json.loads(line)["row"] for line in lines)


@pytest.fixture
def folder(sim: Simulation) -> Path:
    sim.serve(Echo, name="echo", allow_files=[sim.folder])
    (folder := sim.folder / "in").mkdir()
    pq.write_table(pa.Table.from_pylist([row_of(1)]), folder / "a.parquet")
    return folder


@both_kinds
@pytest.mark.parametrize("function", ["row", "table", "frame", "file"])
@random_examples(4)
def test_function_gets_the_selected_columns_in_their_order(function, direct, seed):
    rng = Random(seed)
    names = ["day", "shop"] if rng.random() < 0.2 else ["day", "shop", *row_of(0)]
    select, expected = rng.sample(names, rng.randint(1, len(names))), []
    with pytest.MonkeyPatch.context() as patch, object_store() as store, Simulation(seed=seed) as sim:
        patch.setattr(sizing, "MIN_SPLIT_BYTES", 1)
        patch.setattr(read_ahead, "SMALL_SELECTED_FILE_BYTES", rng.choice([0, 0, 1 << 20]))
        store.make_distant(rng)
        for day in range(rng.choice([1, 3])):
            rows = [row_of(100 * day + id) for id in range(rng.choice([1, 30]))]
            table = pa.Table.from_pylist(rows).select(rng.sample(list(rows[0]), len(rows[0])))
            store.put(f"in/day={day}/shop=north/a.parquet", as_parquet(table, row_group_size=rng.choice([7, 100])))
            expected += [{name: (row | {"day": day, "shop": "north"})[name] for name in select} for row in rows]
        sim.serve(Echo, name="echo", instances=2, allow_files=[ROOT, sim.folder])
        sim.run(2)
        run(sim, Files(f"{ROOT}/in", select=select, chunk=None if function == "row" else 4), direct, function)
        assert echoed(sim) == sorted(map(json.dumps, expected))


@both_kinds
def test_sink_gets_no_other_column_from_the_types_of_the_source(sim, folder, direct):
    run(sim, Files(folder, select=["text", "id"]), direct, "same", "out.parquet")
    assert pq.ParquetFile(sim.folder / "out.parquet").read(use_threads=False) == pa.table({"text": ["t1"], "id": [1]})


@pytest.mark.parametrize("chunk", [None, 3])
@pytest.mark.parametrize("select", [["text", "day"], ["day"]])
def test_source_continues_after_each_batch(tmp_path, monkeypatch, select, chunk):
    monkeypatch.setattr("palm.connectors.files.source.file_source.BATCH_RECORDS", 3)
    (tmp_path / "day=1").mkdir()
    pq.write_table(pa.Table.from_pylist(list(map(row_of, range(10)))), tmp_path / "day=1/a.parquet", row_group_size=4)
    files = Files(tmp_path, select=select, chunk=chunk)
    payloads, _ = read(files)
    assert len(payloads) == (4 if chunk else 10)
    assert read(pickle.loads(pickle.dumps(files)), restart=True)[0] == payloads


@both_kinds
def test_missing_column_is_named_and_can_be_corrected(sim, folder, direct):
    with pytest.raises(ConnectorError, match=r"a\.parquet .* no column 'txet' or 'user.name'.* did you mean 'text'"):
        run(sim, Files(folder, select=["id", "txet", "user.name"]), direct)
    run(sim, Files(folder, select=["id", "text"]), direct)
    assert echoed(sim) == ['{"id": 1, "text": "t1"}']


@both_kinds
def test_job_that_has_begun_keeps_its_columns(sim, folder, direct):
    run(sim, Files(folder, select=["id"], incremental=True), direct)
    with pytest.raises(JobChanged, match=r"select=\['id'\]"):
        run(sim, Files(folder, select=["text"], incremental=True), direct)


def test_columns_that_cannot_be_read_matter_only_if_they_are_selected(tmp_path):
    nanoseconds, ancient = pa.array([1], pa.timestamp("ns")), [datetime(1, 1, 1)]
    table = pa.table([[1], [2], [3], nanoseconds, ancient], names=["id", "twin", "twin", "exact", "ancient"])
    pq.write_table(table, tmp_path / "a.parquet", use_deprecated_int96_timestamps=True)
    assert read(Files(tmp_path, select=["id", "ancient"]))[0] == [b'{"id":1,"ancient":"0001-01-01T00:00:00"}']
    with pytest.raises(ConnectorError, match="2 columns 'twin'"):
        read(Files(tmp_path, select=["twin"]))


def test_encrypted_column_is_an_error_and_does_not_abort_the_process(monkeypatch):
    class Keys(encryption.KmsClient):
        def wrap_key(self, key, name):
            return base64.b64encode(key)

    settings = encryption.EncryptionConfiguration("footer", column_keys={"key": ["pin"]}, plaintext_footer=True)
    factory = encryption.CryptoFactory(lambda _: Keys())
    properties = factory.file_encryption_properties(encryption.KmsConnectionConfig(), settings)
    monkeypatch.setattr(read_ahead, "SMALL_SELECTED_FILE_BYTES", 0)
    with object_store() as store:
        store.put("a.parquet", as_parquet(pa.table({"id": [1], "pin": [2]}), encryption_properties=properties))
        assert read(Files(f"{ROOT}/a.parquet", select=["id"]))[0] == [b'{"id":1}']
        with pytest.raises(ConnectorError, match="decrypt"):
            read(Files(f"{ROOT}/a.parquet", select=["pin"], chunk=10))


@pytest.mark.parametrize("select", [[], "id", ["id", "id"], [0], {"id"}, 1])
def test_select_must_be_a_list_of_different_names(select):
    with pytest.raises(BadRequest, match="select is"):
        Files("in.parquet", select=select)


@both_kinds
@pytest.mark.parametrize("name", ["z.csv", "z.jsonl.gz", "z.json", "z.jpg"])
def test_other_format_is_refused_before_any_row(sim, folder, direct, name):
    (folder / name).write_text("id\n1\n")
    with pytest.raises(BadRequest, match=f"select= applies only to Parquet files, and not to {name}"):
        run(sim, Files(folder, select=["id"]), direct)
    assert sim.count("handling") == 0


def test_other_format_is_refused_as_an_argument_and_in_an_archive(tmp_path):
    with pytest.raises(BadRequest, match="select= applies only to Parquet"):
        Files("in", "csv", select=["id"])
    with ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.writestr("a.csv", "id\n1\n")
    with pytest.raises(ConnectorError, match="select= applies only to Parquet"):
        read(Files(tmp_path, select=["id"]))


@both_kinds
def test_sink_refuses_select(sim, folder, direct):
    sink = Files(sim.folder / "out/{id}.parquet", select=["id"])
    with pytest.raises(BadRequest, match="select= applies only to a source"):
        sim.client().run("job", Files(folder), "echo.same", into=sink, direct=direct)


@both_kinds
@pytest.mark.parametrize("has_csv", [False, True])
def test_columns_gets_a_warning_unless_a_listed_file_uses_it(sim, folder, caplog, direct, has_csv):
    if has_csv:
        (folder / "b.csv").write_text("2\n")
    run(sim, Files(folder, columns=["id"]), direct)
    assert json.dumps(row_of(1)) in echoed(sim)
    assert caplog.text.count("use select=") == (0 if has_csv else 1)


def test_palm_job_selects_columns(letters, tmp_path, capsys):
    pq.write_table(pa.Table.from_pylist([row_of(1)]), path := tmp_path / "a.parquet")
    options = "--name", "select", "--in", path, "--select", "text,id", "--select", "tags"
    code, out, _ = Shell(letters, tmp_path, capsys).job("letters.echo", *options)
    assert (code, out) == (0, '{"text":"t1","id":1,"tags":[1]}\n')
