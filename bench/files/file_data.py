"""Writes the input of the benchmarks of file jobs, and checks their output. DuckDB does both, from the same formula."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import duckdb


class Orders(NamedTuple):
    """CSV files of orders. Each row has about 50 bytes, and a cell that needs quotes."""

    rows: int = 2_000_000
    files: int = 8
    customers: int = 10_000

    def write(self, folder: Path) -> None:
        folder.mkdir()
        with duckdb.connect() as database:
            for number in range(self.files):
                database.sql(self._query(number, self.files)).write_csv(f"{folder}/{number}.csv", header=True)

    def check(self, workload: str, out: Path) -> None:
        """Compare the number and the checksum of the rows in the folder `out` with those that it should have."""
        if workload == "totals":
            expected = f"SELECT customer, sum(quantity * cents)::BIGINT FROM ({self._query()}) GROUP BY customer"
            written = "SELECT json ->> 0, (json ->> 1)::BIGINT FROM read_ndjson_objects($out || '/*.jsonl')"
        else:
            expected = f"SELECT id, customer, quantity * cents, upper(note) FROM ({self._query()})"
            written = "SELECT id, customer, total, note FROM read_parquet($out || '/*.parquet')"
        summary = "SELECT count(*), sum(hash(*COLUMNS(*))) FROM ({})"
        with duckdb.connect() as database:
            found = database.execute(summary.format(written), {"out": str(out)}).fetchall()
            assert found == database.execute(summary.format(expected)).fetchall(), f"wrong rows: {found}"

    def _query(self, first: int = 0, step: int = 1) -> str:
        # Multiplying by a prime scatters the customers.
        return f"""
            SELECT id, 'customer ' || id * 7919 % {self.customers} AS customer, id % 9 + 1 AS quantity,
                id % 4000 AS cents, 'parcel ' || id % 977 || ', by road' AS note
            FROM range({first}, {self.rows}, {step}) AS ids(id)"""
