"""Files are read in batches that are limited in bytes, however their large values are stored."""

import io
from itertools import chain

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from palm.connectors.files.formats.csv_writer import CsvWriter
from palm.connectors.files.formats.parquet import read_parquet
from palm.connectors.files.formats.parquet_batches import MIN_FIRST_ROWS, BatchReader
from palm.connectors.files.formats.parquet_chunks import ParquetChunks

CELL_BYTES, ROWS, MAX_BYTES = 20_000, 600, 500_000
DIFFERENT = [f"{number:05}" * (CELL_BYTES // 5) for number in range(ROWS)]
REPEATED = DIFFERENT[:1] * ROWS
COLUMNS = {
    "different": pa.array(DIFFERENT),
    "repeated": pa.array(REPEATED),
    "categories": pa.array(REPEATED).dictionary_encode(),
    "lists": pa.array([[cell] for cell in REPEATED]),
    "after small rows": pa.array(["a"] * (ROWS // 2) + DIFFERENT[: ROWS // 2]),
}


def as_parquet(column, **options):
    pq.write_table(pa.table({"cell": column}), file := io.BytesIO(), **options)
    return file


@pytest.mark.parametrize("group_rows", [ROWS, ROWS // 2, 7])
@pytest.mark.parametrize("kind", COLUMNS)
def test_parquet_batches_stay_near_their_limit(kind, group_rows):
    parquet = pq.ParquetFile(as_parquet(COLUMNS[kind], row_group_size=group_rows))

    batches = [batch["cell"].to_pylist() for batch in BatchReader(parquet, 1024, MAX_BYTES)]

    assert list(chain.from_iterable(batches)) == COLUMNS[kind].to_pylist()
    assert max(len(str(batch)) for batch in batches) < 2.1 * MAX_BYTES


@pytest.mark.parametrize("is_category", [False, True])
def test_small_rows_come_in_full_batches(is_category):
    column = pa.array([f"guest {number}" for number in range(100_000)])
    parquet = pq.ParquetFile(as_parquet(column.dictionary_encode() if is_category else column))

    sizes = [len(batch) for batch in BatchReader(parquet, 1000, MAX_BYTES)]

    assert sizes[0] >= MIN_FIRST_ROWS and sum(sizes[:2]) == 1000 and set(sizes[2:]) == {1000}


@pytest.mark.parametrize("format", ["csv", "parquet"])
def test_existing_output_is_read_back_in_pieces(format):
    if format == "csv":
        batches = list(
            CsvWriter(",", spreadsheet=False).read_back(io.BytesIO("\n".join(["cell", *DIFFERENT]).encode()))
        )
    else:
        batches = [rows for rows, _ in read_parquet(as_parquet(DIFFERENT), None)]

    assert [row["cell"] for rows in batches for row in rows] == DIFFERENT
    assert max(map(len, batches)) * CELL_BYTES < 5 << 20


@pytest.mark.parametrize(("batch_rows", "group_rows"), [(500, 4000), (16, 4000), (500, 700)])
def test_chunk_keeps_the_order_of_many_categories_across_batches(batch_rows, group_rows):
    categories = [f"size {number:05}" for number in reversed(range(10_000))]
    codes = [number * 7919 % len(categories) for number in range(4000)]
    column = pa.DictionaryArray.from_arrays(pa.array(codes, pa.int32()), categories, ordered=True)
    parquet = pq.ParquetFile(as_parquet(column, row_group_size=group_rows))
    chunks = ParquetChunks(iter(BatchReader(parquet, batch_rows)), as_json=False)

    for start in range(0, len(codes), 500):
        cells = chunks.take(500, 1 << 30)["cell"].to_pandas()
        assert list(cells.sort_values()) == [categories[code] for code in sorted(codes[start : start + 500])]
