"""The chunks of a Parquet file: where they end, and how a job continues among them. These tests need no cluster."""

from __future__ import annotations

import io
import os
import weakref
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm import Files
from palm.connectors.files.formats.arrow_values import checksum_of, row_sizes
from palm.connectors.files.formats.parquet import ParquetRows
from palm.connectors.files.formats.parquet_chunks import ParquetChunks
from palm.connectors.files.source import chunks
from palm.errors import JobChanged
from palm.named_jobs.job_types import JobTypes
from tests.connectors.table_servers import every_type
from tests.connectors.test_reading_files import read


def ids_in(payloads: list[bytes]) -> list[list[int]]:
    return [pq.ParquetFile(io.BytesIO(payload)).read(["id"])["id"].to_pylist() for payload in payloads]


def sizes_in(batch: Any) -> list[int]:
    return list(row_sizes(zip(batch.schema.names, batch.columns, strict=True)).to_pylist())


@settings(max_examples=15)
@given(cut=st.integers(0, 12))
def test_size_and_checksum_do_not_depend_on_batches(cut: int) -> None:
    whole = every_type(12).append_column("view", pa.array(["a", None] * 6, pa.string_view()))
    first, rest = whole.slice(0, cut), whole.slice(cut)
    assert checksum_of(rest, checksum_of(first, 0)) == checksum_of(whole, 0)
    [batch] = whole.to_batches()
    pieces = [sizes_in(piece) for piece in (batch.slice(0, cut), batch.slice(cut))]
    assert pieces[0] + pieces[1] == sizes_in(batch)


def test_nested_values_count_with_their_bytes() -> None:
    column = pa.array([[{"a": "xy", "b": [1, 2, 3]}, {"a": "z", "b": None}], None, [], [{"a": "", "b": [1]}]])
    assert sizes_in(pa.record_batch({"x": column, "y": pa.array([1] * 4, pa.int16())})) == [2 + 3 + 24, 2, 2, 2 + 8]


def test_every_column_counts_in_the_checksum() -> None:
    table = every_type(4)
    for name in table.column_names:
        assert checksum_of(table.select([name]).take([0, 1, 3, 2]), 0) != checksum_of(table.select([name]), 0)


@settings(max_examples=15)
@given(chunk=st.integers(1, 30), limit=st.integers(1, 300), group_rows=st.integers(1, 40))
def test_chunks_do_not_depend_on_row_groups_or_restarts(
    tmp_path_factory: pytest.TempPathFactory, chunk: int, limit: int, group_rows: int
) -> None:
    folder = tmp_path_factory.mktemp("in")
    table = every_type(30).select(["id", "category", "list"])
    pq.write_table(table, folder / "one.parquet")
    pq.write_table(table, folder / "many.parquet", row_group_size=group_rows)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunks, "CHUNK_BYTES", limit)
        expected = ids_in(read(Files(folder / "one.parquet", chunk=chunk))[0])
        assert ids_in(read(Files(folder / "many.parquet", chunk=chunk), restart=True)[0]) == expected
    assert [id for ids in expected for id in ids] == list(range(30))
    assert all(ids[0] // chunk == ids[-1] // chunk for ids in expected)


def test_a_chunk_ends_at_about_four_megabytes(tmp_path: Path) -> None:
    pq.write_table(pa.table({"id": range(10), "text": ["x" * 2**20] * 10}), tmp_path / "a.parquet")
    assert list(map(len, ids_in(read(Files(tmp_path / "a.parquet", chunk=100))[0]))) == [4, 4, 2]


@pytest.mark.parametrize("cell", [pa.scalar(1, pa.int8()), pa.scalar([0.1] * 8, pa.list_(pa.float32()))])
def test_a_chunk_for_bytes_has_about_as_many_rows_as_fit_in_json(tmp_path: Path, cell: Any) -> None:
    """A function may turn its chunk into JSON, which must stay below the limit for a result."""
    table = pa.table({"id": range(20_000)} | {f"has_feature_{n}": pa.repeat(cell, 20_000) for n in range(25)})
    pq.write_table(table, tmp_path / "a.parquet")
    [ids] = ids_in(read(Files(tmp_path / "a.parquet", chunk=20_000), batches=1)[0])
    assert 0.75 < len(ids) * len(msgspec.json.encode(table[:1].to_pylist())) / chunks.CHUNK_BYTES < 1.25


def test_a_large_dictionary_is_not_counted_and_keeps_its_codes(tmp_path: Path) -> None:
    texts = pa.array([os.urandom(1500).hex() for _ in range(2000)]).dictionary_encode()
    pq.write_table(pa.table({"id": range(2000), "text": texts}), tmp_path / "a.parquet")
    payloads = read(Files(tmp_path / "a.parquet", chunk=100))[0]
    assert len(payloads) == 20
    last = pq.ParquetFile(io.BytesIO(payloads[-1])).read()["text"]
    assert (last.type, last.to_pylist()) == (texts.type, texts[1900:].to_pylist())
    assert last.chunk(0).indices.to_pylist() == list(range(1900, 2000))


def test_a_table_chunk_has_only_the_values_that_it_uses_of_a_large_dictionary():
    texts = pa.array([f"{number:0100}" for number in range(2000)]).dictionary_encode()
    reader = ParquetChunks(iter([pa.record_batch({"text": texts[1000:]})]), as_json=False)
    [column] = reader.take(100, chunks.CHUNK_BYTES)["text"].chunks
    assert column.to_pylist() == column.dictionary.to_pylist() == texts[1000:1100].to_pylist()


def position_of_release(path: Path) -> Any:
    """Return the position that 0.7.0 stored after a first chunk that ended, by the size of its JSON, at row 3."""
    return {
        "file": path.name, "version": "of another day", "records": 3, "checksum": 991516300, "mark": 3,
        "is_at_end": False, "earlier_files": 0, "earlier_checksum": 0, "listed_at": 0,
    }  # fmt: skip


@pytest.mark.parametrize("begun_by_release", [False, True])
@pytest.mark.parametrize("changed_row", [None, 1, 4, 11])
def test_a_rewritten_file_continues_unless_a_row_that_was_read_has_changed(
    tmp_path: Path, begun_by_release: bool, changed_row: int | None
) -> None:
    path = tmp_path / "a.parquet"
    pq.write_table(pa.table({"id": range(12)}), path)
    begun, position = read(Files(path, chunk=5), position_of_release(path) if begun_by_release else None, batches=1)
    assert ids_in(begun) == [[3, 4] if begun_by_release else [0, 1, 2, 3, 4]]
    ids = [-1 if id == changed_row else id for id in range(14)]
    pq.write_table(pa.table({"id": ids}), path, row_group_size=2)
    if changed_row in (1, 4):
        with pytest.raises(JobChanged, match="first 5 records"):
            read(Files(path, chunk=5), position)
    else:
        assert ids_in(read(Files(path, chunk=5), position)[0]) == [ids[5:10], ids[10:]]


def test_reader_of_chunks_is_freed_without_a_garbage_collection(tmp_path: Path) -> None:
    """A job on tables creates so few objects that the buffers of many files would otherwise add up."""
    pq.write_table(every_type(25), tmp_path / "in.parquet")
    with (tmp_path / "in.parquet").open("rb") as file:
        reader = ParquetRows("in.parquet", file, JobTypes((), lambda stage: None), 10)
        assert len(reader.read_chunk(10, chunks.CHUNK_BYTES)) == 10
        reference = weakref.ref(reader)
        del reader
        assert reference() is None
