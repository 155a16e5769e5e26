"""The server with which the model of direct jobs runs tables. An order's quantity selects what a function does."""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import Iterator

import pandas
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

import palm

RAISES, DROPPED = 13, 14


def billed(table: pa.Table) -> pa.Table:
    """Return the same columns, whichever format the orders have come from."""
    table = table.filter(pc.not_equal(table["quantity"].cast("string"), str(DROPPED)))
    ids = table["id"].cast("int64").combine_chunks()
    vectors = pa.FixedSizeListArray.from_arrays(pc.divide(ids.cast("float32"), pa.scalar(3, "float32")), 1)
    return pa.table({"id": ids, "note": table["note"].cast("string"), "vector": vectors})


class Ledgers(palm.RegisteredServer):
    def bill(self, table: pa.Table) -> pa.Table:
        is_unlucky = str(RAISES) in table["quantity"].cast("string").to_pylist()
        if is_unlucky and not os.path.exists(self.message.headers.get("fixed", "")):
            raise ValueError(f"the chunk at line {self.message.record.line} is unlucky")
        return billed(table).append_column("chunk", pa.repeat(self.message.id, len(billed(table))))

    def rows(self, table: pa.Table) -> Iterator[pa.Table]:
        for start in range(0, len(table), 3):
            yield table.slice(start, 3)

    def plain(self, table: pa.Table) -> pa.Table:
        return billed(table)

    def frame(self, frame: pandas.DataFrame) -> pandas.DataFrame:
        return frame.loc[frame["customer"] != "c1", ["id", "note"]].astype({"id": "int64"})

    @palm.function(concurrency=4)
    async def unordered(self, table: pa.Table) -> pa.Table:
        await asyncio.sleep(0.1 * (self.message.record.line % 3))
        return billed(table)

    @palm.function(batch=3)
    def several(self, tables: list[pa.Table]) -> list[pa.Table]:
        return list(map(billed, tables))

    def parse(self, chunk: bytes) -> pa.Table:
        return billed(pq.ParquetFile(io.BytesIO(chunk)).read(use_threads=False))
