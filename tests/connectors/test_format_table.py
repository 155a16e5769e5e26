"""An entry in the table of formats is all that ordinary and direct jobs need to read and write a format."""

from __future__ import annotations

import json
from itertools import islice
from typing import get_args

import msgspec
import pyarrow
import pytest

import palm
from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.format_table import FORMATS, FileFormat
from palm.connectors.format_names import Format


class PackedRows:
    """Reads a MessagePack array of rows."""

    def __init__(self, request):
        with request.location.open_for_reading(request.name) as file:
            self._records = enumerate(map(msgspec.json.encode, msgspec.msgpack.decode(file.read())), 1)

    def read(self, count, size_bytes):
        return Block.of(dict(islice(self._records, count)))

    def tell(self):
        return None


def pack(records):
    return msgspec.msgpack.encode(list(map(json.loads, records)))


def write_packed(file, content):
    file.write(pack(b"".join(content.read_batches()).splitlines()))


class Rows(palm.RegisteredServer):
    def row(self, row: dict) -> dict:
        return row

    def table(self, table: pyarrow.Table) -> pyarrow.Table:
        return table

    def chunk(self, chunk: bytes) -> pyarrow.Table:
        return pyarrow.Table.from_pylist(msgspec.msgpack.decode(chunk))


@pytest.mark.parametrize("direct", [False, True])
@pytest.mark.parametrize(("function", "chunk"), [("row", None), ("table", None), ("chunk", 2)])
def test_another_format_needs_only_its_entry(sim, tmp_path, monkeypatch, direct, function, chunk):
    # It borrows a name, because the type `Format` cannot be patched.
    monkeypatch.setitem(FORMATS, "lines", FileFormat(open=PackedRows, write=write_packed, join=pack, has_rows=True))
    (tmp_path / "in.txt").write_bytes(msgspec.msgpack.encode([{"n": n, "odd": n % 2} for n in range(5)]))
    sinks = [
        palm.Files(tmp_path / "single/all.txt"),
        palm.Files(tmp_path / "folder/{id}.txt"),
        palm.Files(tmp_path / "lake/{id}.txt", partition_by="odd"),
    ]
    sim.serve(Rows, name="rows", allow_files=[tmp_path])
    sim.client().run("job", palm.Files(tmp_path / "in.txt", chunk=chunk), f"rows.{function}", into=sinks, direct=direct)
    for folder in "single", "folder", "lake":
        files = [msgspec.msgpack.decode(file.read_bytes()) for file in tmp_path.glob(f"{folder}/**/*.txt")]
        assert sorted(row["n"] for rows in files for row in rows) == list(range(5))


def test_every_name_has_an_entry():
    assert tuple(FORMATS) == get_args(Format)
